"""A message's page shows the state at each webhook endpoint."""

from django_outbox.models import OutboxMessage
from django_outbox.operations.messages import story as stories
from tests.support.stories import story
from tests.support.webhooks import place, send


def test_endpoints_that_have_failed_are_listed_first(endpoint, receiver, monkeypatch):
    endpoint("/good")
    endpoint("/bad")
    receiver.answers["/bad"] = 500
    row = OutboxMessage.objects.get(message_id=place())
    send()

    def endpoints():
        return [state for name, state in story(row).items() if name.startswith("webhook ")]

    assert endpoints() == ["retrying", "delivered"]
    monkeypatch.setattr(stories, "MAX_DELIVERIES", 1)
    assert endpoints() == ["retrying"]
