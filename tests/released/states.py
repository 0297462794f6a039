"""As received.py, for the states that 0.10.0 has hidden in due times, error texts, priorities and counters.

The half that stores the data asserts these forms. The half that opens it checks only behaviour that the manual describes.
"""

import io
import json
import os
import socket
import subprocess
import sys
import time
from contextlib import suppress
from datetime import datetime, timedelta, timezone
from uuid import NAMESPACE_URL, UUID, uuid5

sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))
os.environ["DJANGO_SETTINGS_MODULE"] = "states_settings"

from deliveries import FAR, NO_ID, command, effects  # This loads the settings before durable.py can choose its own.
from durable import call, just_now, step

from django.conf import settings
from django.contrib.auth.models import User
from django.core.management import CommandError, call_command
from django.db import transaction
from django.test import Client, override_settings

from django_outbox import Replace, cancel, enqueue, webhooks
from django_outbox.consumers import consumer, once_outside
from django_outbox.django_tasks import with_expiry
from django_outbox.exceptions import OutcomeUnknown, RejectMessage
from django_outbox.models import OutboxMessage
from django_outbox.operations.pauses import active_pauses, pause, resume
from django_outbox.operations.stopping import stop
from django_outbox.publishers.base import Outcome

from crm.consumers import note
from studio import wire
from studio.celery import app
from studio.limited import hourly, single, unlimited
from studio.tasks import STORING, plain

#: Most states are stored twice: as a message for the publisher "wire", and as a delivery for the consumer "job".
PLACES = ("wire", "job")
#: The reason of each discard.
REASONS = {
    "discarded after an error": "OPS-1",
    "discarded untried": "OPS-2",
    "discarded as if cancelled": "cancelled by the application",
    "discarded as if replaced": f"replaced by message {NO_ID}",
    "discarded without a reason": "",
}
#: The exception that the consumer "job" raises for each name.
errors = {}
#: The names with which that consumer was called.
handled = []
#: What ``once_outside()`` has raised for each name, as text.
unknown = {}


@consumer("job.*", name="job", retry=[86400 if STORING else 0.001], max_attempts=3)
def run_job(message):
    handled.append(message.payload["n"])
    if error := errors.get(message.payload["n"]):
        raise error("the job is broken")


@consumer("slow.*", name="slow", mode="seen", max_attempts=1)
def run_slowly(message):
    if STORING:
        time.sleep(5 if os.environ.get("IMPATIENT") else 0)
        os._exit(0)
    note("slow", message.id, message.payload["n"])


@consumer("request.due", name="requests", mode="seen", retry=[86400], max_attempts=3)
def make_request(message):
    n = message.payload["n"]

    def request(key):
        note("requests", message.id, n)
        if n == "no answer":
            raise ConnectionError
        return object()  # This outcome cannot be stored.

    try:
        once_outside(message, request)
    except OutcomeUnknown as error:
        unknown[n] = str(error)
        raise


@consumer("stock.counted", name="stock", drop_stale=True)
def count_stock(message):
    note("stock", message.id, message.payload["n"])


def id_of(n):
    return str(UUID(int=uuid5(NAMESPACE_URL, n).int, version=4))


def send(topic, n, **options):
    with transaction.atomic():
        enqueue(topic, {"n": n}, message_id=UUID(id_of(n)), **options)


def output_of(*arguments):
    """Run a command that may refuse, or may report that a message has failed. Return what it has printed."""
    output = io.StringIO()
    with suppress(CommandError):
        call_command(*arguments, stdout=output, stderr=io.StringIO())
    return output.getvalue()


def relay(*topics):
    output_of("outbox_relay", "--once", *(f"--topics={each}" for each in topics))


def consume(name):
    command("outbox_consume", "--once", "--consumers", name)


def consume_tasks():
    command("outbox_consume", "--once", "--tasks")


def requeue_call(name):
    command("outbox_requeue", "--id", str(OutboxMessage.objects.get(correlation_id=name).message_id))


def try_to_cancel(n):
    with transaction.atomic():
        return cancel(key=n)


# Storing. Only the release that stores the data runs these functions and their private imports.


def stored(n):
    """Return the message's delivery if it has one, or else the message."""
    from django_outbox.models import Delivery

    return Delivery.objects.filter(message_id=id_of(n)).first() or OutboxMessage.objects.get(message_id=id_of(n))


def attempt(topic):
    relay(topic)
    if topic.startswith("job."):
        consume("job")


def fail(topic, n, *, is_final=False, **options):
    """Send a message whose first attempt fails."""
    wire.outcomes[n] = Outcome.REJECTED if is_final else Outcome.FAILED
    errors[n] = RejectMessage if is_final else ValueError
    send(topic, n, **options)
    attempt(topic)


def send_untried(topic, n, **options):
    """Send a message that stays in the outbox, or that gets a delivery which no worker has seen."""
    send(topic, n, **options)
    if topic.startswith("job."):
        relay(topic)


def end_wait(n):
    command("outbox_requeue", "--status", "pending", "--id", id_of(n))


def discard(n, reason):
    command("outbox_discard", "--id", id_of(n), "--status", "pending", "--status", "dead", "--reason", reason)


def crash_in(*arguments, **environment):
    subprocess.run([sys.executable, __file__, *arguments], env=os.environ | environment, check=True)


def end_lease(*names):
    for n in names:
        row = stored(n)
        assert row.lease_token, n
        type(row).objects.filter(pk=row.pk).update(lease_expires_at=just_now(), available_at=just_now())


def store_cursors():
    for shelf in ("reset", "kept"):
        send("stock.counted", f"{shelf} 50", aggregate=("shelf", shelf), sequence=50)
    relay("stock.counted")
    consume("stock")
    command("outbox_consumers", "--reset-sequences", "stock", "--aggregate-type", "shelf", "--aggregate-id", "reset")


def store_audit_entries():
    from django_outbox.operations.messages.published_later import replays_since

    since = just_now()
    send("wire.audited", "audited")
    relay("wire.audited")
    replay = ("outbox_replay", "--topic", "wire.audited", "--consumer", "billing.book")
    command(*replay, "--reason", "OPS-7")
    command(*replay, "--include-forgotten", "--reason", "OPS-8")
    assert len(replays_since(since, "billing.book")) == 2


def store_pauses(place):
    """Park a line of three, of which the first has failed and the last has another topic, and three single ones."""
    line = {"aggregate": ("line", place)}
    fail(f"{place}.held", f"{place} held first", **line)
    end_wait(f"{place} held first")
    send_untried(f"{place}.held", f"{place} held second", **line)
    send_untried(f"{place}.free", f"{place} held third", **line)
    send_untried(f"{place}.held", f"{place} held single")
    send_untried(f"{place}.held", f"{place} held and discarded")
    send_untried(f"{place}.ended", f"{place} resumed")
    if place == "wire":
        note("due times", NO_ID, json.dumps({n: stored(n).available_at.isoformat() for n in ("wire held second", "wire held single")}))
    for topic in (f"{place}.held", f"{place}.ended"):
        pause(topic=topic, by="kit", reason="kept")
    time.sleep(2.5)
    attempt(f"{place}.*")
    for n in ("held first", "held single", "held and discarded", "resumed"):
        assert stored(f"{place} {n}").available_at.year > 9100, (place, n)
    discard(f"{place} held and discarded", "OPS-3")


def store_withdrawn_work(place):
    topic = f"{place}.withdrawn"
    fail(topic, f"{place} discarded after an error", is_final=True)
    fail(topic, f"{place} restored after an error", is_final=True)
    for n, reason in REASONS.items():
        if n != "discarded after an error":
            send_untried(topic, f"{place} {n}")
        discard(f"{place} {n}", reason)
    send_untried(topic, f"{place} cancelled", key=Replace(f"{place} cancelled"))
    assert try_to_cancel(f"{place} cancelled")
    send_untried(topic, f"{place} replaced", key=Replace(f"{place} replaced"))
    send(topic, f"{place} replacement", key=Replace(f"{place} replaced"), available_at=FAR)

    assert stored(f"{place} discarded after an error").last_error.endswith("\ndiscarded: OPS-1")
    assert stored(f"{place} discarded untried").last_error == "discarded: OPS-2"
    assert stored(f"{place} discarded as if cancelled").last_error == 'discarded: "cancelled by the application"'
    assert stored(f"{place} cancelled").last_error == "discarded: cancelled by the application"
    assert stored(f"{place} replaced").last_error == f"discarded: replaced by message {id_of(f'{place} replacement')}"


def store_undone_discards(place):
    send_untried(f"{place}.restored", f"{place} restored untried")
    for n in (f"{place} restored after an error", f"{place} restored untried"):
        discard(n, "OPS-4")
        command("outbox_requeue", "--status", "discarded", "--id", id_of(n))
        assert stored(n).status == "pending"


def store_replays():
    names = ("wire replayed", "wire replay discarded", "job replay discarded")
    for n in names:
        topic = f"{n.split()[0]}.replayed"
        send(topic, n, key=Replace(n))
        attempt(topic)
    for n in names[:2]:
        command("outbox_replay", "--id", id_of(n))
    command("outbox_replay", "--id", id_of(names[2]), "--consumer", "job", "--force")
    for n in names[1:]:
        discard(n, "OPS-5")
    assert [stored(n).last_error for n in names] == ["replayed", "replayed\ndiscarded: OPS-5", "discarded: OPS-5"]


def store_attempts_of_relays():
    from django_outbox.databases.lifecycle import ALONE, EXPIRED_REASON, NOT_COUNTED, SUSPECT

    wire.outcomes["expired"] = Outcome.EXPIRED
    send("wire.tried", "expired")
    fail("wire.tried", "failed")
    fail("wire.tried", "failed and postponed", aggregate=("order", 1))
    end_wait("failed and postponed")
    wire.outcomes["failed and postponed"] = wire.outcomes["postponed"] = Outcome.POSTPONED
    send("wire.tried", "postponed", aggregate=("order", 2))
    send("wire.tried", "behind postponed", aggregate=("order", 2))
    relay("wire.tried")

    # The second relay dies while it publishes the first message alone, and the other one waits for its turn.
    for n in ("alone", "suspect"):
        send("wire.twice", n)
    for _ in range(2):
        crash_in("relay", "wire.twice", CRASHING="1")
        end_lease("alone", "suspect")
    send("wire.released", "released suspect")
    crash_in("relay", "wire.released", CRASHING="1")
    end_lease("released suspect")
    wire.outcomes["released suspect"] = Outcome.BROKER_DOWN
    relay("wire.released")
    send("wire.once", "in flight")
    crash_in("relay", "wire.once", CRASHING="1")
    end_lease("in flight")

    postponed = f"{NOT_COUNTED}the wire is cut"
    expected = {"expired": EXPIRED_REASON, "postponed": postponed, "failed and postponed": postponed, "alone": ALONE}
    for n, error in (expected | {"suspect": SUSPECT, "released suspect": SUSPECT, "in flight": ""}).items():
        assert stored(n).last_error == error, (n, stored(n).last_error)
    assert stored("released suspect").lease_token is None


def store_attempts_of_workers():
    fail("job.tried", "job failed")
    fail("job.tried", "stopped")
    stop(id_of("stopped"), by="kit", reason="OPS-6")
    for n in ("took effect", "no answer"):
        send("request.due", n)
    relay("request.due")
    consume("requests")
    for n, environment in {"overdue": {"IMPATIENT": "1"}, "crashed": {}}.items():
        send("slow.started", n)
        relay("slow.started")
        crash_in("consume", "slow", **environment)
    end_lease("overdue", "crashed")
    assert stored("stopped").last_error == "stopped by an operator"
    assert stored("overdue").last_error == "the handler ran for longer than CONSUMER_TIMEOUT, attempt 1"


def store_revokes():
    from django_outbox.causes import Cause
    from django_outbox.databases.lifecycle import mark_dead
    from django_outbox.models import Delivery

    def row_of(name):
        return OutboxMessage.objects.filter(correlation_id=name)

    def work():
        for _ in range(2):
            relay("durable-task.#")
            consume("celery-tasks")

    for name in ("revoked", "requeued", "requeued and dead again", "revoked again"):
        call(name, plain, "fail").delay()
    (call("first", plain, "fail") | step("second") | step("revoked step")).delay()
    work()
    app.control.revoke(["revoked", "requeued", "requeued and dead again", "revoked again", "revoked step"])
    requeue_call("requeued and dead again")
    work()
    for name in ("requeued", "revoked again"):
        requeue_call(name)
    call("revoked while waiting").delay()
    relay("durable-task.#")
    for name in ("revoked in the outbox", "requeued in the outbox"):
        call(name).delay()
    mark_dead(row_of("requeued in the outbox"), "the broker has refused it", Cause.NACKED)
    app.control.revoke(["revoked again", "revoked while waiting", "revoked in the outbox", "requeued in the outbox"])
    requeue_call("requeued in the outbox")

    for name, counters in {"revoked": (1, 0), "requeued": (1, 1), "requeued and dead again": (1, 1), "revoked again": (2, 1)}.items():
        row = row_of(name).get()
        assert (row.payload["revoked"], Delivery.objects.get(message_id=row.message_id).requeues or 0) == counters, name
    assert row_of("first").get().payload["revoked_steps"] == ["revoked step"]
    assert "revoke_lifted" in row_of("requeued in the outbox").get().payload


def store_tasks():
    from django_outbox.models import Delivery, Quota

    expired = with_expiry(unlimited, datetime.now(timezone.utc) + timedelta(seconds=1)).enqueue("expired")
    note("expired task", NO_ID, expired.id)
    hourly.enqueue("earlier")
    relay("django-task.#")
    time.sleep(1.5)
    consume_tasks()
    assert Delivery.objects.get(message_id=expired.id).last_cause == "expired"
    for task in (hourly, single, unlimited):
        for priority in (0, -100, 100, 5):
            task.using(priority=priority).enqueue(str(priority))
    relay("django-task.#")
    hours_ago = just_now() - timedelta(hours=2)
    Quota.objects.exclude(started_at=None).update(started_at=hours_ago, not_before=hours_ago)
    waiting = Delivery.objects.filter(topic__startswith="django-task.", status="pending")
    found = sorted(waiting.values_list("niceness", flat=True))
    assert found == [offset + niceness for offset in (0, 201, 402) for niceness in (-100, -5, 0, 100)], found


def store_an_unreadable_endpoint():
    from django_outbox.webhooks.outgoing.models import Endpoint

    keyrings = settings.OUTBOX_ENCRYPTION["KEYRINGS"]
    without_the_key = keyrings | {"default": keyrings["default"].split()[0].replace("retired", "primary")}
    with socket.create_server(("127.0.0.1", 0)) as server:  # It is never requested.
        webhooks.create_endpoint(owner=7, url=f"http://127.0.0.1:{server.getsockname()[1]}/", topics=["person.*"])
        with transaction.atomic():
            enqueue("person.joined", {"account": 7, "uid": NO_ID, "email": "p1@example.com"})
        relay("person.joined")
        with override_settings(OUTBOX_ENCRYPTION=settings.OUTBOX_ENCRYPTION | {"KEYRINGS": without_the_key}):
            command("outbox_webhooks", "--once")
    assert Endpoint.objects.get().last_error == "unreadable"


def store_notes_of_workers():
    """Store each kind of row in ``WakeUpCount``, with the functions that workers use."""
    from django_outbox.celery_workers.events.missing import _last_uncounted
    from django_outbox.celery_workers.events.reader_lease import ReaderLease
    from django_outbox.celery_workers.turns import row_of, take_turn
    from django_outbox.consumers.projects import record_project
    from django_outbox.consumers.running_routes import record_routes
    from django_outbox.databases.outboxes import all_outboxes
    from django_outbox.deliveries.gaps import SeenRow, row_name
    from django_outbox.durable.worker.announcements import announce_lane, store_progress
    from django_outbox.messages.counts import COUNT_HEADER, Run, count_in
    from django_outbox.models import ConsumerProcess, Destination, WakeUpCount
    from django_outbox.operations.monitoring.recreated_queues import Sighting, note_sighting

    record_project("default")
    record_routes("default")
    store_progress("default", "celery", 0, time.time())
    for niceness in (0, 196):
        announce_lane("default", (Destination.objects.get(kind="consumer", name="celery-tasks").pk, "celery", niceness))
    turns = ("review hold studio.gone", "renew hold studio.gone", "rate 201 celery", "marker 0 celery", "search 2 1234567890")
    for name in (*turns, "django_outbox.tasks.prune", "django_outbox.runner", "django_outbox.consumers.job"):
        assert take_turn("default", name, timedelta(seconds=30))
    row_of("default", "django_outbox.consumers.job").update(sent=7, arrived=6)  # Only 0.4 has counted wake-ups.

    lease = ReaderLease("invoices", lambda: None)
    [lease.outbox] = all_outboxes()
    lease._write(sent=2, arrived=1)
    direct = ConsumerProcess.objects.create(name="direct:1", reports=[{"transport": "celery", "queue": "refunds"}])
    assert _last_uncounted("refunds", "default")
    direct.delete()

    note_sighting(Sighting("invoices", "invoices", False, time.monotonic()), "default")
    assert note_sighting(Sighting("invoices", "invoices", True, time.monotonic() + 1), "default")

    # Three events are missing. The report is dated in the future, so that it does not expire.
    run, sent_at, counts = Run(), 1_800_000_000, []
    for _ in range(6):
        number, header = run.take(sent_at, sent_at)
        run.settle(number, is_confirmed=True)
        if number in (1, 2, 6):
            counts.append(count_in({COUNT_HEADER: header, "ce-source": "/billing"}, is_redelivered=False))
    row = SeenRow("default", row_name("invoices"))
    [gap] = row.write(lambda seen: seen.add(counts, FAR.timestamp())).gaps
    row.write(lambda seen: seen.close(gap, is_lost=True))
    kinds = {name.split()[0] for name in WakeUpCount.objects.values_list("job", flat=True)}
    assert kinds >= {"source", "routes", "progress", "waiting", "reader", "uncounted", "seen", "recreated", "counts"}, kinds


def store():
    """Store the states in an order in which no relay or worker touches those that must stay due."""
    from django_outbox.models import AggregateCursor, ExternalCall

    command("outbox_consumers", "--store")
    store_cursors()
    store_audit_entries()
    store_an_unreadable_endpoint()
    for place in PLACES:
        store_pauses(place)
        store_withdrawn_work(place)
    store_replays()
    store_attempts_of_workers()
    store_attempts_of_relays()
    store_revokes()
    store_tasks()
    for place in PLACES:
        store_undone_discards(place)
    store_notes_of_workers()
    for place in PLACES:
        assert resume(topic=f"{place}.ended", by="kit")
        assert stored(f"{place} resumed").available_at.year > 9100
    assert AggregateCursor.objects.get(aggregate_id="reset").sequence == -(2**63)
    assert ExternalCall.objects.get(message_id=id_of("took effect")).last_error.startswith("the call took effect")
    print("stored")


# Opening.


def shown(n):
    """Return what ``outbox_stats --id`` says about the message's delivery if it has one, or else about the message."""
    [message] = json.loads(output_of("outbox_stats", "--json", "--id", id_of(n)))["messages"]
    for receiver in message["receivers"]:
        if receiver["kind"] == "consumer":
            return receiver
    return message | {"state": message["outbox_state"]}


def in_both(*names):
    return [f"{place} {n}" for place in PLACES for n in names]


def ids(*names):
    return [f"--id={id_of(n)}" for n in names]


def assert_only_these_are_attempted(*expected):
    """Run the relay and the consumer "job" until the attempts have been made. Return them in their order."""
    wire.batches.clear()
    handled.clear()
    for _ in range(50):  # A process may need two seconds to notice a resume.
        relay()
        consume("job")
        attempts = [n for batch in wire.batches for n in batch] + handled
        if len(attempts) >= len(expected):
            break
        time.sleep(0.1)
    assert sorted(attempts) == sorted(expected), attempts
    return attempts


def check_what_is_shown():
    for n in in_both("held first", "held single"):
        assert shown(n)["state"] == "paused", (n, shown(n))
    assert [each.name for each in active_pauses()] == ["wire.held", "job.held"]
    for place, error in {"wire": "the wire is cut", "job": "the job is broken"}.items():
        for n, reason in REASONS.items():
            found = shown(f"{place} {n}")
            assert found["state"] == "discarded" and reason in str(found), (place, n, found)
        assert error in shown(f"{place} discarded after an error")["error"], place
        assert id_of(f"{place} replacement") in str(shown(f"{place} replaced")), place
    assert shown("stopped")["state"] == "stopped", shown("stopped")

    problems = {each["code"] for each in json.loads(output_of("outbox_stats", "--json"))["problems"]}
    assert problems >= {"webhook_endpoints_unreadable", "events_missing"}, problems
    client = Client()
    client.force_login(User.objects.create(username="operator", is_staff=True, is_superuser=True))
    log = client.get("/admin/django_outbox/auditentry/").content.decode()
    assert "billing.book" in log and "OPS-7" in log and "OPS-8" in log


def check_attempts():
    """Let each attempt fail, and count those that were left of three. The other due work runs meanwhile."""
    left = {"failed": 2, "postponed": 3, "failed and postponed": 2, "job failed": 2}
    left |= {"in flight": 3, "suspect": 3, "released suspect": 3, "alone": 2}
    wire.outcomes.update(dict.fromkeys(left, Outcome.FAILED))
    errors["job failed"] = ValueError
    assert not try_to_cancel("wire replayed")  # It has been sent before.
    command("outbox_requeue", "--status", "pending", *ids("failed", "postponed", "failed and postponed", "job failed"))
    due = [*in_both("resumed", "restored after an error", "restored untried"), "wire replayed", "behind postponed"]
    attempts = assert_only_these_are_attempted(*due, *(n for n, number in left.items() for _ in range(number)))
    assert "postponed" not in attempts[attempts.index("behind postponed") :], attempts
    for n in ("in flight", "suspect", "released suspect", "alone"):
        assert next(batch for batch in wire.batches if n in batch) == [n], wire.batches
    assert OutboxMessage.objects.dead().count() == len(left) - 1
    assert shown("job failed")["state"] == "dead"

    consume("slow")
    assert not effects("slow")
    for n, cause in {"overdue": "timed_out", "crashed": "crashed"}.items():
        command("outbox_dead_letters", "--requeue", "--queue", "consumer:slow", "--cause", cause)
        consume("slow")
        assert effects("slow")[-1:] == [n], effects("slow")

    command("outbox_requeue", "--status", "pending", *ids("took effect", "no answer"))
    consume("requests")
    assert sorted(effects("requests")) == ["no answer", "took effect"], effects("requests")
    assert unknown["took effect"] != unknown["no answer"], unknown  # Only the first is known to have taken effect.


def check_pauses():
    """The first of each line has used one attempt before the pause, and now uses the other two."""
    for place in PLACES:
        wire.outcomes[f"{place} held first"] = Outcome.FAILED
        errors[f"{place} held first"] = ValueError
        assert resume(topic=f"{place}.held", by="kit")
    line = ("held first", "held first", "held second", "held third")
    attempts = assert_only_these_are_attempted(*in_both(*line, "held single"))
    assert [n for n in attempts if "single" not in n] == in_both(*line), attempts
    for n, due in json.loads(effects("due times")[0]).items():
        assert OutboxMessage.objects.get(message_id=id_of(n)).available_at == datetime.fromisoformat(due), n


def check_restores():
    """Only an operator's discard can be undone, whatever its reason was."""
    restorable = in_both(*REASONS, "held and discarded")
    final = [*in_both("cancelled", "replaced", "replay discarded"), "expired", "stopped"]
    output_of("outbox_requeue", "--status", "discarded", *ids(*restorable, *final), "--id", effects("expired task")[0])
    assert_only_these_are_attempted(*restorable)
    assert try_to_cancel("wire replaced")  # The replacement has the key.


def check_revokes():
    def calls_that_have_run():
        for _ in range(2):
            relay()
            consume("celery-tasks")
        revoked = ("revoked", "revoked again", "revoked while waiting", "revoked in the outbox", "revoked step")
        others = ("requeued", "requeued in the outbox", "requeued and dead again", "first", "second")
        return [name for name in (*others, *revoked) for _ in effects(name)]

    assert calls_that_have_run() == ["requeued", "requeued in the outbox"]
    command("outbox_requeue", "--task", "studio.plain")
    expected = ["requeued", "requeued in the outbox", "requeued and dead again", "first", "second"]
    assert calls_that_have_run() == expected
    requeue_call("revoked")
    assert calls_that_have_run() == [*expected, "revoked"]


def check_tasks():
    for task in (hourly, single):
        task.using(priority=50).enqueue("50")  # It must share the limit, and find its place among the stored calls.
    relay()
    for _ in range(2):
        consume_tasks()
    assert effects("hourly") == ["earlier", "100"], effects("hourly")
    assert effects("single") == ["100", "50", "5", "0", "-100"], effects("single")
    assert effects("unlimited") == ["100", "5", "0", "-100"], effects("unlimited")
    assert unlimited.get_result(effects("expired task")[0]).status == "FAILED"


def check_cursors():
    for shelf in ("reset", "kept"):
        send("stock.counted", f"{shelf} 1", aggregate=("shelf", shelf), sequence=1)
    relay()
    consume("stock")
    assert effects("stock")[2:] == ["reset 1"], effects("stock")


def open_():
    check_what_is_shown()
    check_attempts()
    check_pauses()
    check_restores()
    check_revokes()
    check_tasks()
    check_cursors()
    print("opened: pauses, attempts, discards, revokes, limits and workers' notes")


if __name__ == "__main__":
    {"store": store, "relay": relay, "consume": consume, "open": open_}[sys.argv[1]](*sys.argv[2:])
