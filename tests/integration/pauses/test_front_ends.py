"""The function, the commands and the admin pages that pause and resume."""

import json
from datetime import UTC, datetime, timedelta
from io import StringIO

import pytest
from django.contrib.auth.models import Permission, User
from django.core.management import CommandError, call_command
from django.test import Client
from django.urls import reverse

from django_outbox.contrib.prometheus.gauges import gauges
from django_outbox.exceptions import PauseRefused
from django_outbox.models import AuditEntry, OutboxMessage, Pause
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.operations.pauses import active_pauses, pause
from django_outbox.relay.loop import Relay
from tests.integration.admin.conftest import LIST, hidden
from tests.support.deliveries import send

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]

WHO = {"by": "ada", "reason": "wrong prices"}


def command(*arguments):
    output, errors = StringIO(), StringIO()
    call_command(*arguments, stdout=output, stderr=errors)
    return output.getvalue(), errors.getvalue()


def operator(*codenames):
    user = User.objects.create(username="-".join(codenames), is_staff=True)
    for codename in codenames:
        user.user_permissions.add(Permission.objects.get(codename=codename))
    client = Client()
    client.force_login(user)
    return client


def page(name, *args):
    return reverse(f"admin:django_outbox_pause_{name}", args=args)


@pytest.mark.parametrize(
    "wrong",
    [
        {"topic": "order.pla*"},
        {"topic": "order.placed order.paid"},
        {"topic": " "},
        {"topic": "a" * 256},
        {"topic": "a\x00"},
        {"reason": ""},
        {"by": None},
        {"until": timedelta(0)},
        {"until": timedelta.max},
        {"until": datetime(2020, 1, 1, tzinfo=UTC)},
    ],
)
def test_invalid_arguments_change_nothing(wrong):
    with pytest.raises(PauseRefused) as raised:
        pause(**{"topic": "order.placed", **WHO, **wrong})
    assert raised.value.code == "invalid"
    assert not Pause.objects.exists()


@pytest.mark.parametrize("target", [{}, {"topic": "a", "queue": "b"}, {"topic": ["a"]}])
def test_exactly_one_target_is_needed(target):
    with pytest.raises(TypeError):
        pause(**target, **WHO)


def test_a_pattern_that_reaches_a_debezium_route_is_refused(outbox_settings):
    outbox_settings(ROUTES=[("cdc.own", {}), ("cdc.#", {"published_by": "debezium"}), ("#", {})])
    for pattern in ("cdc.changed", "#", "*.changed"):
        with pytest.raises(PauseRefused) as raised:
            pause(topic=pattern, **WHO)
        assert raised.value.code == "debezium"
    assert [pause(topic=each, **WHO).name for each in ("cdc.own", "order.#")] == [
        "cdc.own",
        "order.#",
    ]


def test_the_commands_pause_list_and_resume():
    with pytest.raises(CommandError, match="--reason"):
        command("outbox_pause", "--topic", "order.#")
    command("outbox_pause", "--topic", "order.#", "--reason", "new\nprices", "--for", "2h")
    [stored] = active_pauses()
    assert stored.paused_by
    assert abs(stored.ends_at - stored.paused_at - timedelta(hours=2)) < timedelta(minutes=1)
    assert "new prices" in command("outbox_pause")[0]
    [shown] = json.loads(command("outbox_stats", "--json")[0])["pauses"]
    assert (shown["kind"], shown["name"], shown["reason"]) == ("topic", "order.#", "new prices")
    assert "order.#" in command("outbox_resume", "--topic", "order.placed")[0]
    with pytest.raises(CommandError, match=r"\(new prices\).*--paused-by"):
        command("outbox_resume", "--topic", "order.#", "--by", "bob")
    command("outbox_resume", "--topic", "order.#", "--by", "bob", "--paused-by", stored.paused_by)
    assert active_pauses() == []
    assert list(AuditEntry.objects.order_by("id").values_list("action", "actor", "count")) == [
        ("pause", stored.paused_by, 1),
        ("resume", stored.paused_by, 0),
        ("resume", "bob", 1),
    ]


def test_under_one_account_a_pause_is_shortened_only_with_the_same_reason():
    target = ("outbox_pause", "--topic", "order.#")
    command(*target, "--reason", "wrong prices")
    assert "(wrong prices)" in command(*target, "--reason", "a deployment", "--for", "1m")[0]
    assert [each.ends_at is None for each in active_pauses()] == [True, False]
    command(*target, "--reason", "wrong prices", "--for", "1h")
    assert [each.ends_at is None for each in active_pauses()] == [False, False]


def test_under_one_account_a_resume_ends_only_the_pause_with_its_reason():
    target = ("--topic", "order.#")
    command("outbox_pause", *target, "--reason", "a deployment", "--for", "10m")
    command("outbox_pause", *target, "--reason", "wrong prices")
    with pytest.raises(CommandError, match=r"\(wrong prices\).*--reason"):
        command("outbox_resume", *target)
    command("outbox_resume", *target, "--reason", "a deployment")
    assert [each.reason for each in active_pauses()] == ["wrong prices"]


def test_a_pause_in_the_admin_keeps_and_shows_that_of_another_operator():
    earlier = pause(topic="order.#", **WHO)
    form = {"kind": "topic", "name": "order.#", "reason": "a deployment", "minutes": 1}
    answer = operator("operate_pause").post(page("new"), form, follow=True)
    assert "stays paused by ada" in answer.text
    assert earlier in active_pauses()


def test_a_resume_form_ends_only_the_pauses_that_it_has_shown():
    client = operator("operate_pause", "view_outboxmessage")
    address = f"{LIST}selected/resume/"
    topic = "django-task.*.shop.pay"
    Pause.objects.create(kind="topic", name=topic, paused_by="ada", reason="old prices")
    shown = client.post(address, {"selected": "task:shop.pay"})
    assert "old prices" in shown.text
    newer = Pause.objects.create(kind="topic", name=topic, paused_by="bob", reason="fraud")
    answer = client.post(address, hidden(shown), follow=True)
    assert active_pauses() == [newer]
    assert "stays paused by bob" in answer.text
    client.post(address, hidden(shown))
    assert active_pauses() == [newer]


def test_who_and_why_stay_out_of_public_texts_and_metrics():
    pause(topic="order.#", **WHO)
    stats = collect_status()
    [found] = [each for each in diagnose(stats) if each.code == "paused"]
    assert "wrong prices" in found.details
    assert "wrong prices" not in found.summary + found.advice
    [gauge] = [each for each in gauges(stats) if each.name == "paused_seconds"]
    assert list(gauge.values) == [("topic", "order.#")]


def test_the_admin_pauses_and_resumes_with_its_own_permission():
    form = {"kind": "topic", "name": "order.#", "reason": "<b>why</b>", "minutes": 5}
    viewer, allowed = operator("view_pause", "requeue_outboxmessage"), operator("operate_pause")
    assert operator("view_outboxmessage").get(page("changelist")).status_code == 403
    assert viewer.post(page("new"), form).status_code == 403
    refused = allowed.post(page("new"), {**form, "kind": "consumer"})
    assert refused.context["form"].has_error("name", "unknown")
    listed = allowed.post(page("new"), form, follow=True).content.decode()
    [stored] = active_pauses()
    assert (stored.paused_by, stored.ends_at is None) == ("operate_pause", False)
    assert "&lt;b&gt;why" in listed
    assert page("resume", stored.pk) in listed
    assert page("resume", stored.pk) not in viewer.get(page("changelist")).content.decode()
    assert viewer.post(page("resume", stored.pk)).status_code == 403
    assert allowed.get(page("resume", stored.pk)).status_code == 200
    assert active_pauses()
    for _ in range(2):  # The second click finds nothing to do.
        assert allowed.post(page("resume", stored.pk)).status_code == 302
    assert active_pauses() == []


def test_the_pages_of_messages_show_a_paused_one_with_its_due_time_unchanged():
    send(1)
    pause(topic="order.#", **WHO)
    Relay().drain()
    message, client = OutboxMessage.objects.paused().get(), operator("view_outboxmessage")
    listing = reverse("admin:django_outbox_outboxmessage_changelist")
    for address in (f"{listing}?state=paused", f"{listing}{message.pk}/change/"):
        content = client.get(address).content.decode()
        assert "order.placed" in content
    assert message.available_at == message.created_at


def test_each_pause_is_listed_on_its_own_line():
    for topic in ("order.placed", "order.paid"):
        pause(topic=topic, **WHO)
    assert len(command("outbox_pause")[0].splitlines()) == 2
