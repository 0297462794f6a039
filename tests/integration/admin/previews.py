"""Preview and confirm actions on events that two consumers get."""

from datetime import timedelta

from django.utils import timezone

from django_outbox.consumers.inbox import remember
from django_outbox.consumers.registry import consumer_named
from django_outbox.models import Delivery, OutboxMessage
from django_outbox.operations.messages.forgotten import without_bodies
from tests.integration.admin.conftest import LIST, hidden, to_the_end
from tests.support.stored_deliveries import end, to


def retry_later(rows, error="ConnectionError"):
    later = timezone.now() + timedelta(hours=1)
    values = {"status": "pending", "attempts": 1, "last_error": error, "last_cause": "raised"}
    Delivery.objects.filter(id__in=[each.id for each in rows]).update(**values, available_at=later)


def handle(name):
    end(to(name), "done")
    remember(
        consumer_named(name), [it for it, _time in without_bodies(OutboxMessage.objects.all())]
    )


def ticked(client, action, query, *messages):
    form = {"action": f"{action}_selected", "_selected_action": [each.pk for each in messages]}
    return client.post(LIST + query, form)


def matching(client, action, query):
    return client.post(f"{LIST}act/{action}/", {"filters": query})


def told(page):
    return {fate.value: names for fate, names in page.context["preview"].audience.lines()}


def confirm(client, page):
    """Send the page's last form, and return the report."""
    page.text = page.text[page.text.rindex("<form") :]
    url = page.context.get("url") or page.request["PATH_INFO"]
    answer = to_the_end(client, client.post(url, hidden(page) | {"reason": "OPS-1"}, follow=True))
    if "progress" in answer.context:
        return answer.context["progress"]["text"]
    return " ".join(map(str, answer.context["messages"]))


def statuses(name):
    return list(to(name).values_list("status", flat=True))
