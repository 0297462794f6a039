"""An id finds its work wherever it is. A filter keeps its scope, and names the command for the rest."""

import re
import shlex
from datetime import timedelta
from uuid import UUID, uuid4

import pytest
from django.core.management import CommandError, call_command
from django.db import transaction
from django.utils import timezone

from django_outbox import cancel, enqueue
from django_outbox.exceptions import OutboxError
from django_outbox.models import (
    Delivery,
    Destination,
    ExternalCall,
    OutboxMessage,
    Status,
    StoredDeadLetter,
)
from django_outbox.operations.messages.states import MessageState
from django_outbox.operations.requeue import requeue
from tests.support.celery_shop import shop
from tests.support.databases import (
    on_every_database,
    on_every_database_and_mongodb,
    on_postgresql_and_mysql,
)
from tests.support.dead_letters import give_up, move, plant, wait_for
from tests.support.durable_shop import durable
from tests.support.ports import free_port
from tests.support.publishing import make_message
from tests.support.stored import stored
from tests.support.stored_calls import delivered, in_outbox, run, running

__all__ = ["durable", "plant", "shop"]

pytestmark = pytest.mark.slow


def at_ledger(status="dead"):
    event = stored(Status.PUBLISHED, topic="invoice.paid")
    ledger, _ = Destination.objects.get_or_create(kind="consumer", name="ledger")
    Delivery.objects.create(
        destination=ledger, message_id=event.message_id, topic=event.topic, status=status
    )
    return event


def dead():
    return OutboxMessage.objects.dead().count() + Delivery.objects.dead().count()


def suggested(output):
    [line] = (each for each in output.splitlines() if "manage.py" in each)
    return shlex.split(line.partition("manage.py")[2])


@on_every_database
@pytest.mark.parametrize(
    "command",
    [["outbox_requeue"], ["outbox_discard"], ["outbox_dead_letters", "--requeue"], None],
    ids=["requeue", "discard", "dead_letters", "python"],
)
def test_full_and_short_ids_of_calls_and_events_can_be_mixed(durable, command):
    task_id = uuid4()
    [call], [of_task] = delivered(status="dead"), delivered(status="dead")
    OutboxMessage.objects.filter(pk=of_task.pk).update(correlation_id=str(task_id))
    ids = [call.message_id, task_id, stored(Status.DEAD).message_id]
    ids.append(str(at_ledger().message_id)[-8:])
    at_ledger()
    stored(Status.DEAD)
    if command:
        run(*command, "--id", *ids)
    else:
        assert requeue(ids).requeued == 4
    assert dead() == 2


def test_a_short_id_must_be_known_and_unique(database):
    for start in "12":
        row = stored(Status.DEAD)
        twin = UUID(f"{start}1936b2e-7c1a-7d3e-9f52-3b8a5c0e4d17")
        OutboxMessage.objects.filter(pk=row.pk).update(message_id=twin)
    with pytest.raises(CommandError, match="several messages"):
        run("outbox_discard", "--id", "5c0e4d17")
    with pytest.raises(OutboxError, match="No message"):
        requeue("5c0e4d18")
    assert dead() == 2
    run("outbox_discard", "--id", "11936b2e")
    assert dead() == 1


#: Two ids with the same last eight characters.
TWINS = [UUID(f"{start}1936b2e-7c1a-7d3e-9f52-3b8a5c0e4d17") for start in "12"]


def published_twins():
    for twin in TWINS:
        row = stored(Status.PUBLISHED)
        OutboxMessage.objects.filter(pk=row.pk).update(message_id=twin)


def test_a_replay_takes_a_short_id_only_if_it_is_unique(database):
    published_twins()
    pending = OutboxMessage.objects.pending().values_list("message_id", flat=True)
    with pytest.raises(CommandError, match="several messages"):
        run("outbox_replay", "--id", "5c0e4d17")
    assert not pending.exists()
    run("outbox_replay", "--id", "21936b2e")
    assert list(pending) == [TWINS[1]]


def test_a_stop_takes_a_short_id_only_if_it_is_unique(database):
    published_twins()
    ledger = Destination.objects.create(kind="consumer", name="ledger")
    for twin in TWINS:
        Delivery.objects.create(destination=ledger, message_id=twin, **running())
    asked = Delivery.objects.exclude(stop_requested_at=None).values_list("message_id", flat=True)
    with pytest.raises(CommandError, match="several messages"):
        run("outbox_stop", "5c0e4d17", "--timeout", "0s")
    assert not asked.exists()
    with pytest.raises(CommandError, match=f"Message {TWINS[1]}") as raised:
        run("outbox_stop", "21936b2e", "--timeout", "0s")
    assert raised.value.returncode == 3  # No worker answers.
    assert list(asked) == [TWINS[1]]


@pytest.mark.parametrize("is_in_outbox", [True, False])
def test_external_calls_take_a_short_id_only_if_it_is_unique(database, is_in_outbox):
    if is_in_outbox:
        published_twins()
    for twin in TWINS:
        ExternalCall.objects.create(consumer="payments", message_id=twin, state="unknown")
    unresolved = ExternalCall.objects.unresolved().values_list("message_id", flat=True)
    with pytest.raises(CommandError, match="several messages"):
        run("outbox_calls", "--id", "5c0e4d17", "--no-effect")
    assert unresolved.count() == 2
    assert str(TWINS[0]) not in run("outbox_calls", "--id", "21936b2e")
    run("outbox_calls", "--id", "21936b2e", "--no-effect")
    assert list(unresolved) == [TWINS[0]]


@on_postgresql_and_mysql
@pytest.mark.parametrize("is_moved", [False, True])
def test_an_id_finds_a_dead_letter_that_has_no_outbox_row(plant, is_moved):
    first, second = make_message(id=uuid4()), make_message(id=uuid4())
    give_up(plant, first, second)
    if is_moved:
        move(plant)
    assert "Requeued 1 message from" in run("outbox_requeue", "--id", str(first.id)[-8:])
    wait_for(plant, plant.queue, 1)
    command = suggested(run("outbox_discard", "--id", second.id, first.id, "--dry-run"))
    assert str(first.id) not in command
    assert "Would discard 1 message" in run(*command)
    said = run("outbox_discard", "--id", second.id, "--reason", "OPS-7")
    assert "Discarded 1 message from" in said
    assert not StoredDeadLetter.objects.filter(status="dead").exists()


@pytest.mark.parametrize("filters", [["--all"], ["--topic", "#"]])
@pytest.mark.parametrize("name", ["outbox_requeue", "outbox_discard"])
def test_a_filter_keeps_its_scope_and_one_line_reaches_the_rest(durable, name, filters):
    stored(Status.DEAD)
    delivered(status="dead")
    at_ledger()
    said = run(name, *filters, "--reason", "OPS 7")
    assert len(said.splitlines()) == 2
    assert dead() == 2
    run(*suggested(said))
    assert dead() == 0


@pytest.mark.parametrize(
    ("filters", "counted"),
    [(["--all"], "not included: 2 messages"), (["--topic", "#"], "Not searched: 2 messages")],
)
def test_the_line_counts_the_dead_letters_on_a_broker(plant, filters, counted):
    give_up(plant, make_message(id=uuid4()), make_message(id=uuid4()))
    said = run("outbox_requeue", *filters)
    assert counted in said
    assert "Requeued 2 messages" in run(*suggested(said))


def test_the_line_counts_no_call_that_its_command_leaves_out(durable):
    [revoked], _ = delivered(status="dead"), delivered(status="dead")
    OutboxMessage.objects.filter(pk=revoked.pk).update(revoked_at=timezone.now())
    said = run("outbox_requeue", "--all")
    assert "not included: 1 message among" in said
    assert "Requeued 1 " in run(*suggested(said))


def test_the_line_says_which_time_its_command_compares(durable):
    stored(Status.DEAD)
    delivered(status="dead")
    recent = ("--since", "1h", "--dry-run")
    assert "at which they were dead-lettered" in run("outbox_requeue", *recent)
    assert "at which they were enqueued" in run("outbox_dead_letters", "--requeue", *recent)


@on_every_database
@pytest.mark.parametrize("dry_run", [[], ["--dry-run"]])
@pytest.mark.parametrize("command", ["requeue", "discard", "dead_letters --requeue"])
def test_each_id_that_is_left_unchanged_is_named_with_its_state(durable, command, dry_run):
    failed, handled, waiting = at_ledger(), at_ledger("done"), stored()
    unknown = uuid4()
    ids = [failed.message_id, handled.message_id, waiting.message_id, unknown]
    said = run(*f"outbox_{command}".split(), "--id", *ids, *dry_run)
    assert said.count("Not selected") == 3
    assert f"{handled.message_id}, whose state is handled." in said
    assert f"{waiting.message_id}, whose state is {MessageState.READY.label}." in said
    assert f"{unknown}, which is not in this outbox." in said


@pytest.mark.parametrize("status", [Status.PENDING, Status.DISCARDED])
def test_an_id_gets_the_status_that_selects_it(database, status):
    said = run("outbox_requeue", "--id", stored(status).message_id)
    assert re.findall(r"--status (\w+)", said) == [status]


def test_python_counts_the_ids_that_it_skips(durable):
    done = requeue([at_ledger().message_id, at_ledger("done").message_id, uuid4()])
    assert (done.requeued, done.not_failed) == (1, 2)


@pytest.mark.parametrize("by_task", [False, True])
def test_a_list_suggests_only_a_dry_run(durable, by_task):
    [unsent], [interrupted] = in_outbox(status="dead"), delivered(status="dead")
    ids = ["--id", unsent.message_id, interrupted.message_id]
    command = suggested(run("outbox_dead_letters", *(["--task", "shop.mail"] if by_task else ids)))
    assert str(interrupted.message_id) not in command
    run(*command)
    assert dead() == 2


@on_every_database
def test_the_line_counts_the_deliveries_that_only_the_other_time_selects(durable):
    in_outbox(status="dead")
    delivered(status="dead")
    OutboxMessage.objects.update(created_at=timezone.now() - timedelta(days=1))
    said = run("outbox_requeue", "--task", "shop.mail", "--since", "1h", "--dry-run")
    assert "not included: 1 message" in said
    said = run("outbox_dead_letters", "--requeue", "--task", "shop.mail", "--until", "1h")
    assert "not included: 2 messages" in said
    assert "Requeued 2 calls" in run(*suggested(said))


@on_every_database_and_mongodb
def test_a_single_id_that_matches_nothing_gets_its_state(database):
    said = run("outbox_requeue", "--id", stored(Status.PUBLISHED).message_id)
    assert "whose state is published" in said


def test_a_replay_names_the_call_that_it_leaves_out(durable):
    [call] = delivered(status="done")
    said = run("outbox_replay", "--id", stored(Status.PUBLISHED).message_id, call.message_id)
    assert "Replayed 1 message" in said
    assert f"Not selected: {call.message_id}" in said


def test_the_deliveries_of_one_event_are_not_counted_as_messages(durable):
    event = at_ledger()
    mail = Destination.objects.create(kind="consumer", name="mail")
    Delivery.objects.create(destination=mail, message_id=event.message_id, status="dead")
    assert "Requeued 2 deliveries" in run("outbox_requeue", "--id", event.message_id)


def test_a_stopped_broker_does_not_fail_a_requeue_by_id(plant, outbox_settings, capsys):
    event = at_ledger()
    stopped = {**plant.settings, "URL": f"amqp://127.0.0.1:{free_port()}/"}
    outbox_settings(TOPOLOGY=stopped, CONSUMERS={})
    call_command("outbox_requeue", "--id", event.message_id)
    assert "cannot be read" in capsys.readouterr().err
    assert dead() == 0
    assert "cannot be read" in run("outbox_requeue", "--id", event.message_id)


@pytest.mark.parametrize("command", ["requeue", "replay", "dead_letters"])
def test_an_aggregate_as_a_list_shows_it_gets_a_hint(durable, command):
    at_ledger()
    assert "write --aggregate order:7." in run(f"outbox_{command}", "--aggregate", "order 7")


def test_the_dead_letters_command_names_the_command_for_the_outbox(durable):
    stored(Status.DEAD)
    at_ledger()
    said = run("outbox_dead_letters", "--requeue", "--all")
    assert dead() == 1
    run(*suggested(said))
    assert dead() == 0


def test_the_line_reaches_waiting_work_too(durable):
    at_ledger("pending")
    in_outbox()
    waiting = ("outbox_discard", "--status", "pending")
    run(*suggested(run(*waiting, "--consumer", "celery-tasks", "--all")))
    assert not OutboxMessage.objects.pending().exists()
    run(*suggested(run(*waiting, "--topic", "invoice.*")))
    assert Delivery.objects.get().status == "discarded"


@on_every_database
def test_a_restored_event_keeps_its_time_unless_it_was_cancelled_meanwhile(database):
    later = timezone.now() + timedelta(hours=1)
    scheduled, failed = stored(available_at=later), stored(Status.DEAD)
    with transaction.atomic():
        cancelled = enqueue("invoice.paid", {})
    run("outbox_discard", "--all", "--status", "pending", "--status", "dead", "--reason", "OPS-7")
    assert cancel(cancelled)
    assert "Requeued 2 messages" in run("outbox_requeue", "--all", "--status", "discarded")
    assert list(OutboxMessage.objects.due()) == [failed]
    assert list(OutboxMessage.objects.scheduled()) == [scheduled]


def test_an_event_that_an_earlier_release_has_discarded_is_not_restored(database):
    event = stored(Status.DEAD)
    run("outbox_discard", "--all")
    OutboxMessage.objects.update(discarded_at=None)
    for selection in (["--all"], ["--id", str(event.message_id)]):
        said = run("outbox_requeue", *selection, "--status", "discarded")
        assert "version 0.8.0 has discarded" in said
    assert OutboxMessage.objects.get().status == Status.DISCARDED


@pytest.mark.parametrize("time", ["2026-12-01 08.30", "2026-12-01T08,30", "20261201T0830.15"])
def test_a_time_that_would_be_misread_is_refused(database, time):
    with pytest.raises(CommandError, match="08:30"):
        run("outbox_replay", "--since", time)


@pytest.mark.parametrize("command", ["outbox_requeue", "outbox_dead_letters --requeue"])
def test_the_output_names_the_moment_at_which_a_selection_begins(durable, command):
    stored(Status.DEAD)
    delivered(status="dead")
    assert "since 2020-12-01 08:30:00" in run(*command.split(), "--since", "2020-12-01 08:30:00.5")
