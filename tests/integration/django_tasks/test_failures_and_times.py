"""What an operator learns about a task that has failed or is slow."""

import re
import time
from datetime import timedelta

import pytest
import sentry_sdk
from django.utils.html import strip_tags
from prometheus_client import CollectorRegistry

from django_outbox.consumers import consumer
from django_outbox.consumers.history.figures import Series
from django_outbox.consumers.history.table import DAY, HOUR
from django_outbox.contrib import prometheus
from django_outbox.databases.clock import DatabaseNow
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.models import AuditEntry, Delivery, OutboxMessage
from django_outbox.operations.monitoring.running_times import running_times
from django_outbox.relay.loop import Relay
from django_outbox.signals import consumer_failed
from tests.integration.admin.conftest import LIST, browse
from tests.support.databases import on_every_database
from tests.support.deliveries import SETTINGS, consume, make_due, send
from tests.support.sentry import initialised
from tests.support.stories import operator, page_of
from tests.support.tasks import task

from .conftest import LOCAL

pytestmark = pytest.mark.slow

__all__ = ["browse"]

SECRET = "Zyxwvut"
TWICE = {"MAX_ATTEMPTS": 2, "BACKOFF_BASE": 10**6, "BACKOFF_CAP": 10**6}
NAP = 0.05


@task
def charge(card, captures=False):
    sentry_sdk.set_tag("shop", "north")
    try:
        raise ValueError(card) from KeyError(card)
    except ValueError:
        if captures:
            sentry_sdk.capture_exception()
        raise


@task
def export(fails=False):
    time.sleep(NAP)
    assert not fails


@task
def ping():
    pass


@pytest.fixture(autouse=True)
def transport(project, outbox_settings):
    outbox_settings(**SETTINGS, CONSUMERS=TWICE)
    store_consumers()


def use_up_attempts():
    consume()
    make_due()
    consume()


def top_of(message):
    return re.search(
        r'class="outbox-now"><span class="outbox-state outbox-(\w+)', page_of(message)
    )[1]


def test_the_page_of_a_task_begins_with_the_state_of_the_task():
    charge.enqueue(SECRET)
    ping.enqueue()
    failing, healthy = OutboxMessage.objects.order_by("id")
    Relay().run_once()
    assert top_of(failing) == "ready"
    consume()
    assert (top_of(failing), top_of(healthy)) == ("retrying", "handled")
    use_up_attempts()
    assert top_of(failing) == "dead"


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_the_arguments_are_revealed_only_with_their_permission(project, browse, is_encrypted):
    project(SEAL=is_encrypted)
    result = export.enqueue(fails=SECRET)
    use_up_attempts()
    message = OutboxMessage.objects.get()
    letter = f"{LIST}dead-letters/?queue=consumer:django-tasks&id={result.id}"

    def revealed(client):
        assert SECRET not in client.get(letter, follow=True).text
        return page_of(message, client, revealed=True)

    # The assertion's text quotes the argument, so only the section is compared.
    shown = f"&quot;fails&quot;: &quot;{SECRET}&quot;"
    assert shown not in revealed(browse("view", "reveal"))
    assert not AuditEntry.objects.exclude(details="").exists()
    allowed = browse("view", "reveal", "reveal_arguments_outboxmessage")
    assert shown in revealed(allowed)
    assert AuditEntry.objects.filter(details__contains="arguments").count() == 1


def test_a_traceback_starts_at_the_task_in_the_admin_and_in_the_log(caplog):
    charge.enqueue(SECRET)
    consume()
    for text in (caplog.text, page_of(OutboxMessage.objects.get(), revealed=True)):
        assert re.findall(r", line \d+, in (\w+)", text) == ["charge"]


@pytest.mark.parametrize("shows_details", [False, True])
def test_sentry_gets_the_stack_of_the_last_attempt(outbox_settings, shows_details):
    outbox_settings(**SETTINGS, CONSUMERS=TWICE, SHOW_ERROR_DETAILS=shows_details)
    with initialised() as sentry:
        result = charge.enqueue(SECRET)
        consume()
        assert sentry.sent("event") == []
        use_up_attempts()
        [event] = sentry.sent("event")
    cause, error = event["exception"]["values"]
    assert (cause["type"], error["type"]) == ("KeyError", "ValueError")
    [frame] = error["stacktrace"]["frames"]
    assert frame["function"] == "charge"
    assert "vars" not in frame
    assert (SECRET in str(event)) is shows_details
    assert event["tags"]["outbox.task"] == charge.module_path
    assert event["tags"]["shop"] == "north"
    assert event["contexts"]["outbox"] == {"message_id": result.id, "attempt": 2}


def test_sentry_gets_a_last_attempt_that_has_killed_its_worker():
    ping.enqueue()
    Relay().run_once()
    Delivery.objects.update(is_running=True, attempts=2, started_at=DatabaseNow())
    with initialised() as sentry:
        consume()
        [event] = sentry.sent("event")
    assert event["tags"]["outbox.cause"] == "crashed"
    assert ping.module_path in event["message"]


def test_sentry_gets_the_last_attempt_that_a_relay_makes(outbox_settings):
    outbox_settings(PUBLISHERS=LOCAL, MAX_ATTEMPTS=2)
    with initialised() as sentry:
        charge.enqueue(SECRET)
        for expected in (0, 1):
            Relay().run_once()
            assert len(sentry.sent("event")) == expected
            OutboxMessage.objects.update(available_at=OutboxMessage.objects.get().created_at)


@pytest.mark.parametrize(
    "options", [{"max_attempts": 1}, {"max_attempts": 20}, {"fail_on": ZeroDivisionError}], ids=str
)
def test_sentry_gets_one_event_for_each_consumer_that_a_relay_gives_up(outbox_settings, options):
    outbox_settings(PUBLISHERS=LOCAL, MAX_ATTEMPTS=3)
    consumer("order.#", name="ledger", **options)(lambda message: 1 / 0)
    consumer("order.#", name="search")(lambda message: [][0])
    with initialised() as sentry:
        send(1)
        for expected in (0, 0, 2):
            Relay().run_once()
            assert len(sentry.sent("event")) == expected
            OutboxMessage.objects.update(available_at=OutboxMessage.objects.get().created_at)
    assert OutboxMessage.objects.get().status == "dead"


def test_sentry_gets_one_event_for_each_dead_message_of_a_batch():
    @consumer("order.#", name="ledger", batch=10, max_attempts=1)
    def book(messages):
        assert all(each.payload["n"] % 2 for each in messages)

    with initialised() as sentry:
        sent = send(1, 2, 3, 4)
        consume()
        ids = {each["contexts"]["outbox"]["message_id"] for each in sentry.sent("event")}
    assert ids == {str(each.message_id) for each in sent[1::2]}


@pytest.mark.parametrize("by", ["task", "receiver", "ignore_errors"])
def test_sentry_gets_no_exception_that_the_project_has_dealt_with(by):
    def capture(error, **kwargs):
        if by == "receiver":
            sentry_sdk.capture_exception(error)

    is_ignored = by == "ignore_errors"
    with initialised(ignore_errors=[ValueError] * is_ignored) as sentry:
        consumer_failed.connect(capture)
        charge.enqueue(SECRET, captures=by == "task")
        use_up_attempts()
        assert len(sentry.sent("event")) == (0 if is_ignored else 2)


@on_every_database
def test_the_running_times_of_tasks_are_kept_apart():
    for each in (export, ping, ping):
        each.enqueue()
    export.enqueue(fails=True)
    consume()
    ping.enqueue()
    consume()  # A second process adds to the same figures.
    for period in (HOUR, DAY):
        times = running_times(period)
        slow, quick = (times[Series("task", each.module_path)] for each in (export, ping))
        assert (slow.calls, quick.calls) == (2, 3)
        assert slow.worst >= slow.median >= timedelta(seconds=0.9 * NAP)
    client = operator()
    for page in ("running-times/", f"consumers/task/?name={export.module_path}"):
        rows = client.get(LIST + page).context["times"]
        assert slow in [times for _label, _url, times in rows]


def test_a_finished_task_shows_its_running_time():
    export.enqueue()
    consume()
    done = Delivery.objects.get()
    Delivery.objects.update(last_attempted_at=done.finished_at - timedelta(seconds=185))
    assert "Running time: 3 min 5 s" in page_of(OutboxMessage.objects.get())
    listed = operator().get(f"{LIST}consumers/task/?name={export.module_path}&state=handled")
    assert "Running time 3 min 5 s" in strip_tags(listed.content.decode())


def test_the_metrics_time_each_task_and_its_failed_attempts():
    registry = CollectorRegistry()
    prometheus.install(registry, database=False)
    try:
        export.enqueue()
        export.enqueue(fails=True)
        ping.enqueue()
        consume()
    finally:
        samples = [each for metric in registry.collect() for each in metric.samples]
        prometheus.uninstall(registry)
    counts = {
        each.labels["task"]: each.value
        for each in samples
        if each.name == "django_outbox_running_seconds_count"
    }
    assert counts == {export.module_path: 2, ping.module_path: 1}
