"""As states.py, for how 0.11.0 stores work that is blocked, withdrawn or missing.

The half that stores the data asserts these forms. The half that opens it checks only behaviour that the manual describes.
"""

import json
import os
import re
import socket
import subprocess
import sys
import time
from datetime import timedelta
from uuid import UUID

sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))
os.environ["DJANGO_SETTINGS_MODULE"] = "blocked_settings"

from deliveries import FAR, NO_ID, command, effects  # This loads the settings before states.py can choose its own.
from durable import call, just_now
from states import (
    PLACES,
    assert_only_these_are_attempted,
    attempt,
    check_cursors,
    consume,
    consume_tasks,
    crash_in,
    discard,
    end_lease,
    end_wait,
    fail,
    id_of,
    ids,
    in_both,
    output_of,
    relay,
    requeue_call,
    send,
    send_untried,
    shown,
    store_cursors,
    stored,
    try_to_cancel,
)

from django.conf import settings
from django.db import transaction
from django.test import override_settings

from django_outbox import Event, Replace, enqueue, webhooks
from django_outbox.consumers import consumer
from django_outbox.exceptions import RejectMessage
from django_outbox.models import OutboxMessage
from django_outbox.operations.pauses import pause, resume
from django_outbox.publishers.base import Outcome, Receipt
from django_outbox.schedules import schedule
from django_outbox.testing import make_message
from django_outbox.transports import encode

from crm.consumers import note
from studio import belt, wire
from studio.celery import app
from studio.limited import hourly, single
from studio.tasks import STORING, plain

schedule("monthly", event=Event("month.began", {}), cron="@monthly", timezone="UTC")


def handle(name, message):
    if STORING and message.payload["n"].endswith("dead"):
        raise RejectMessage("not yet")
    note(name, message.id, message.payload["n"])


@consumer("line.*", "moved.*", name="line")
def line(message):
    handle("line", message)


@consumer("history.*", name="history")
def history(message):
    handle("history", message)


@consumer("parcel.*", name="parcels", max_attempts=1)
def parcels(message):
    if STORING and message.payload["n"] == "crashes":
        os._exit(0)
    handle("parcels", message)


@consumer("month.began", name="months")
def months(message):
    note("months", message.id, message.scheduled_for.date().isoformat())


def consume_parcels():
    command("outbox_consume", "--once", "--publisher", "belt", "--consumers", "parcels")


def redeliver():
    """Give the worker a message that has been delivered before."""
    belt.waiting.append(encode(make_message("parcel.sent", {"n": "crashes"}, source="/shop", message_id=UUID(id_of("crashes")))))
    consume_parcels()


def run_calls():
    relay("durable-task.#")
    consume("celery-tasks")


# Storing. Only the release that stores the data runs these functions and their private imports.


def store_a_plaintext_secret():
    """Use the first message key before the project has a keyring."""
    from django_outbox.models import KeySecret

    with override_settings(OUTBOX_ENCRYPTION={}):
        send("wire.later", "keyed", key=Replace("keyed"), available_at=FAR)
    assert "hex" in KeySecret.objects.get().secret


def store_a_gap():
    """Miss 102 occurrences. The gap is dated in the future, so that its report does not expire."""
    from django_outbox.models import Schedule, ScheduleTiming

    relay()
    today = just_now().replace(day=1, hour=0, minute=0, second=0, microsecond=0)
    year, month = divmod(today.year * 12 + today.month - 1 - 101, 12)
    first = today.replace(year=year, month=month + 1)
    ScheduleTiming.objects.update(next_due=first.timestamp())
    for _ in range(2):
        relay()
    consume("months")
    row = Schedule.objects.get(name="monthly")
    row.gaps[0][2] = int(FAR.timestamp())
    row.save()
    note("first missed", NO_ID, first.date().isoformat())
    assert len(effects("months")) == 100 and Schedule.objects.filter(name__startswith="#").exists()


def store_blocked_deliveries():
    for n in ("dead", "behind"):
        send("line.added", n, aggregate=("line", 1))
    relay("line.added")
    consume("line")
    for n, priority in {"low": -5, "normal": 0, "high": 5}.items():
        send("line.added", n, priority=priority)
    relay("line.added")
    assert [stored(n).status for n in ("dead", "behind")] == ["dead", "blocked"]
    assert stored("high").niceness == -5


def store_an_interrupted_replay():
    from django_outbox.models import SpareIds

    for number in range(1, 10):
        send("history.made", f"history {number}", aggregate=("history", 1))
        relay("history.made")
        if number <= 3:
            consume("history")
    for number in (1, 2):
        replay_history(number)
    assert SpareIds.objects.get().ranges


def replay_history(number):
    command("outbox_replay", "--consumer", "history", "--force", "--out-of-order", *ids(f"history {number}"))


def store_places():
    from django_outbox.models import DeadLetterPlace, StartedAttempt

    for n in ("parcel dead", "parcel behind"):
        send("parcel.sent", n, aggregate=("parcel", 1))
    relay("parcel.sent")
    consume_parcels()
    subprocess.run([sys.executable, __file__, "redeliver"], check=True)
    assert (DeadLetterPlace.objects.count(), StartedAttempt.objects.count()) == (2, 1)


def store_a_loss():
    """Send three numbered events, and record what a reader does if it misses the second."""
    from functools import partial
    from unittest.mock import patch

    from django_outbox.brokers.celery.events.queue_publisher import QueuePublisher
    from django_outbox.deliveries.gaps import edit_series, note_count
    from django_outbox.messages.counts import counts_in

    sent = []

    def confirm(publisher, messages):
        sent.extend(messages)
        return [Receipt(each.id, Outcome.CONFIRMED) for each in messages]

    with patch.object(QueuePublisher, "publish", confirm):  # RabbitMQ is not needed.
        for topic in ("bill.first", "bill.lost", "bill.third"):
            send(topic, topic)
            relay(topic)
    for message in (sent[0], sent[2]):
        [count] = counts_in([{**message.headers, "ce-source": "/shop"}])
        edit_series("default", "bills", count.series, partial(note_count, count=count))
    assert edit_series("default", "bills", count.series, lambda row: setattr(row, "is_reported", True)).missing == [[2, 2]]


def store_states(place):
    """Store in their columns the states that states.py stores in the forms of 0.10.0."""
    topic = f"{place}.withdrawn"
    fail(topic, f"{place} discarded", is_final=True)
    discard(f"{place} discarded", "OPS-1")
    for n in (f"{place} cancelled", f"{place} replaced"):
        send_untried(topic, n, key=Replace(n))
    assert try_to_cancel(f"{place} cancelled")
    send(topic, f"{place} replacement", key=Replace(f"{place} replaced"), available_at=FAR)
    send_untried(f"{place}.held", f"{place} paused")
    pause(topic=f"{place}.held", by="kit", reason="kept")
    time.sleep(2.5)
    attempt(f"{place}.*")

    assert stored(f"{place} discarded").discard_reason == "OPS-1"
    assert [stored(f"{place} {n}").last_cause for n in ("cancelled", "replaced")] == ["cancelled", "replaced"]
    assert stored(f"{place} paused").is_paused


def store_attempts():
    wire.outcomes["postponed"] = Outcome.POSTPONED
    send("wire.tried", "postponed", aggregate=("order", 1))
    relay("wire.tried")
    for n in ("alone", "suspect"):
        send("wire.twice", n)
    for _ in range(2):
        crash_in("relay", "wire.twice", CRASHING="1")
        end_lease("alone", "suspect")
    send("slow.started", "overdue")
    relay("slow.started")
    crash_in("consume", "slow", IMPATIENT="1")
    end_lease("overdue")
    assert [stored(n).last_attempt for n in ("postponed", "alone", "suspect")] == ["not_counted", "alone", "suspect"]
    assert stored("overdue").overdue_attempt == 1


def store_tasks():
    from django_outbox.models import Delivery

    for name in ("revoked", "requeued"):
        call(name, plain, "fail").delay()
    run_calls()
    app.control.revoke(["revoked", "requeued"])
    requeue_call("requeued")
    for task in (hourly, single):
        for priority in (0, 5):
            task.using(priority=priority).enqueue(str(priority))
    relay("django-task.#")
    assert OutboxMessage.objects.exclude(revoked_at=None).exists()
    assert Delivery.objects.exclude(limited_task="").count() == 4


def store_an_unreadable_endpoint():
    keyrings = settings.OUTBOX_ENCRYPTION["KEYRINGS"]
    without_the_key = keyrings | {"default": keyrings["default"].split()[0].replace("retired", "primary")}
    with socket.create_server(("127.0.0.1", 0)) as server:  # It is never requested.
        webhooks.create_endpoint(owner=7, url=f"http://127.0.0.1:{server.getsockname()[1]}/", topics=["person.*"])
        with transaction.atomic():
            enqueue("person.joined", {"account": 7, "uid": NO_ID, "email": "p1@example.com"})
        relay("person.joined")
        with override_settings(OUTBOX_ENCRYPTION=settings.OUTBOX_ENCRYPTION | {"KEYRINGS": without_the_key}):
            command("outbox_webhooks", "--once")
    assert webhooks.endpoints_of(7)[0].last_cause == "unreadable"


def store_notes_of_workers():
    """Store a row in each table that Celery's workers share, with the functions that they use."""
    from django_outbox.celery_workers.events.missing import _last_uncounted
    from django_outbox.celery_workers.events.reader_lease import ReaderLease
    from django_outbox.celery_workers.turns import take_turn
    from django_outbox.databases.outboxes import all_outboxes
    from django_outbox.durable.worker.announcements import announce_lane, store_progress
    from django_outbox.models import ConsumerProcess, Destination
    from django_outbox.models.workers import SharedJob
    from django_outbox.operations.monitoring.recreated_queues import Sighting, note_sighting

    for job in SharedJob:
        assert take_turn("default", job, timedelta(seconds=30), queue="celery")
    store_progress("default", "celery", 0, time.time())
    announce_lane("default", (Destination.objects.get(kind="consumer", name="celery-tasks").pk, "celery", 0, "studio.plain"))
    lease = ReaderLease("invoices", lambda: None)
    [lease.outbox] = all_outboxes()
    lease._write(own_consumers=2, lost_consumers=1)
    direct = ConsumerProcess.objects.create(name="direct:1", reports=[{"transport": "celery", "queue": "refunds"}])
    assert _last_uncounted("refunds", "default")
    direct.delete()
    note_sighting(Sighting("invoices", "invoices", False, time.monotonic()), "default")
    assert note_sighting(Sighting("invoices", "invoices", True, time.monotonic() + 1), "default")


def store_an_unsent_event():
    """Enqueue with the new route, and relay with the old one."""
    from django_outbox.models import UnsentEvent

    routes = [("moved.#", {"publisher": ["default", "wire"]}), *settings.OUTBOX["ROUTES"]]
    with override_settings(OUTBOX=settings.OUTBOX | {"ROUTES": routes}):
        send("moved.first", "unsent", aggregate=("move", 1))
    relay("moved.first")
    send("wire.second", "held", aggregate=("move", 1))
    relay("wire.second")
    assert (UnsentEvent.objects.get().publisher, stored("held").last_cause) == ("wire", "waits_for_earlier")
    OutboxMessage.objects.filter(message_id=id_of("held")).update(available_at=just_now())


def store():
    """Store the states in an order in which no relay or worker touches those that must stay due."""
    store_a_plaintext_secret()
    command("outbox_consumers", "--store")
    store_a_gap()
    store_cursors()
    store_an_unreadable_endpoint()
    store_blocked_deliveries()
    store_an_interrupted_replay()
    store_places()
    store_a_loss()
    for place in PLACES:
        store_states(place)
    store_attempts()
    store_tasks()
    store_an_unsent_event()
    store_notes_of_workers()
    print("stored")


# Opening.


def check_the_outbox():
    """Let the due messages fail, and count the attempts that were left of three."""
    left = {"postponed": 3, "suspect": 3, "alone": 2}
    wire.outcomes.update(dict.fromkeys(left, Outcome.FAILED))
    end_wait("postponed")
    attempts = assert_only_these_are_attempted("unsent", "held", *(n for n, number in left.items() for _ in range(number)))
    assert attempts.index("unsent") < attempts.index("held"), attempts
    with override_settings(SECRET_KEY="another"):  # Only the stored secret finds the key now.
        assert try_to_cancel("keyed")


def check_states():
    for place in PLACES:
        assert shown(f"{place} paused")["state"] == "paused", shown(f"{place} paused")
        assert "OPS-1" in str(shown(f"{place} discarded")), shown(f"{place} discarded")
        assert resume(topic=f"{place}.held", by="kit")
    output_of("outbox_requeue", "--status", "discarded", *ids(*in_both("discarded", "cancelled", "replaced")))
    assert_only_these_are_attempted(*in_both("paused", "discarded"))

    consume("slow")
    command("outbox_dead_letters", "--requeue", "--queue", "consumer:slow", "--cause", "timed_out")
    consume("slow")
    assert effects("slow") == ["overdue"], effects("slow")


def check_deliveries():
    consume("line")
    assert effects("line") == ["high", "normal", "unsent", "low"], effects("line")
    command("outbox_dead_letters", "--requeue", "--queue", "consumer:line", "--all")
    consume("line")
    assert effects("line")[4:] == ["dead", "behind"], effects("line")

    replay_history(3)
    consume("history")
    assert effects("history")[3:] == [f"history {number}" for number in range(1, 10)], effects("history")


def check_places():
    send("parcel.sent", "parcel new", aggregate=("parcel", 1))
    relay("parcel.sent")
    redeliver()
    assert effects("parcels") == [], effects("parcels")
    for selection in (ids("parcel behind"), ids("parcel dead"), ids("parcel behind"), ["--all"]):
        command("outbox_dead_letters", "--requeue", "--queue", "parcels.dead", *selection)
        consume_parcels()
    assert effects("parcels") == ["parcel dead", "parcel behind", "parcel new", "crashes"], effects("parcels")


def check_tasks():
    run_calls()
    command("outbox_requeue", "--task", "studio.plain")
    run_calls()
    assert (len(effects("requeued")), effects("revoked")) == (1, [])
    consume_tasks()
    assert (effects("hourly"), effects("single")) == (["5"], ["5", "0"]), (effects("hourly"), effects("single"))


def check_problems():
    consume("months")
    assert len(set(effects("months"))) == len(effects("months"))
    problems = {each["code"]: each for each in json.loads(output_of("outbox_stats", "--json"))["problems"]}
    assert "webhook_endpoints_unreadable" in problems, list(problems)
    assert effects("first missed")[0] in problems["schedule_missed"]["summary"], problems["schedule_missed"]
    replay = re.search(r"outbox_replay .*? --dry-run", problems["events_missing"]["advice"])[0].split()
    for selection in ([], ["--topic", "bill.lost"]):
        assert re.search(r"\b1 (message|event)", output := output_of(*replay, *selection)), output


def open_():
    check_the_outbox()
    check_states()
    check_deliveries()
    check_places()
    check_tasks()
    check_cursors()
    check_problems()
    print("opened: blocked events, places of dead letters, states in their columns, and gaps")


if __name__ == "__main__":
    {"store": store, "redeliver": redeliver, "open": open_}[sys.argv[1]]()
