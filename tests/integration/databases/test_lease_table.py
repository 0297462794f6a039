"""PostgreSQL leases first attempts in a table of their own, and nobody has to know."""

import os
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta

import pytest
from django.core.management import call_command
from django.db import connection, transaction
from django.db.models import Count, F, Max

from django_outbox.batches import Dead, Published, Released, Retry
from django_outbox.databases import postgresql
from django_outbox.databases.clock import DatabaseNow
from django_outbox.models import MessageLease, OutboxMessage
from django_outbox.operations.changes import Changed, discard
from django_outbox.operations.selection import Selection
from django_outbox.operations.states import State, blocked_by, state_of, with_state
from django_outbox.operations.stats import count_messages
from django_outbox.routing import EVERY_TOPIC
from tests.support import partitioned
from tests.support.rows import LIMITS, new_message, write
from tests.support.threads import elsewhere
from tests.support.waiting import wait_for_a_waiting_connection

pytestmark = pytest.mark.parametrize("database", ["postgresql"], indirect=True)

TABLE = "django_outbox_outboxmessage"
ONE = replace(LIMITS, rows=1, lease=timedelta(hours=1))
LOOSE = replace(ONE, unordered=EVERY_TOPIC)
messages = OutboxMessage.objects.order_by("id")


def run(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchall() if cursor.description else None


@pytest.fixture
def ids(database):
    """Of two messages of one aggregate."""
    written = write(database, *(new_message(aggregate=("invoice", "1")) for _ in range(2)))
    return [each.row_id for each in written.values()]


def taken(batch):
    return [(each.row_id, each.attempts) for each in batch.claimed] if batch else []


def let_leases_run_out():
    assert MessageLease.objects.update(lease_expires_at=DatabaseNow())


@contextmanager
def committed_while_waiting(first, second):
    """Yields what ``second`` returns, which has begun before ``first`` was committed."""
    with transaction.atomic():
        first()
        waiting = elsewhere(second)
        elsewhere(wait_for_a_waiting_connection).result()
    yield waiting.result()


def test_a_first_claim_writes_no_message(database, ids):
    before = run(f"SELECT ctid FROM {TABLE} ORDER BY id")
    assert len(database.claim(LIMITS, "host:1")) == 2
    assert run(f"SELECT ctid FROM {TABLE} ORDER BY id") == before


def all_that_programs_see(token):
    rows = messages.all()
    return {
        "values": list(rows.values()),
        "instances": [(m.attempts, m.lease_token, m.leased_by) for m in rows],
        "deferred": rows.only("id")[0].lease_expires_at,
        "by token": list(rows.filter(lease_token=token)),
        "without": list(rows.exclude(lease_token__isnull=False)),
        "subquery": list(rows.filter(id__in=rows.filter(attempts__gte=1).values("id"))),
        "sorted": list(rows.order_by("attempts")),
        "grouped": list(rows.values("leased_by").annotate(Count("id")).order_by("leased_by")),
        "distinct": list(rows.values("attempts").order_by("attempts").distinct()),
        "most": messages[:5].aggregate(Max("attempts")),
        "states": [state_of(each) for each in with_state(rows)],
        "querysets": [list(getattr(rows, state.value)()) for state in State],
        "searched": [list(Selection(state=state).search().id_chunks(9)) for state in State],
        "counts": count_messages(rows)[1:],
        "blocked by": blocked_by(rows[1], rows),
    }


@pytest.mark.parametrize("is_over", [False, True])
def test_programs_see_the_same_wherever_the_lease_is(database, ids, is_over):
    batch = database.claim(ONE, "host:1")
    if is_over:
        let_leases_run_out()
    seen = all_that_programs_see(batch.token)
    assert seen["instances"] == [(1, batch.token, "host:1"), (0, None, "")]
    assert seen["states"] == [State.RETRYING if is_over else State.IN_FLIGHT, State.BLOCKED]
    database.write_back_leases(ids)
    assert not MessageLease.objects.exists()
    assert all_that_programs_see(batch.token) == seen


@pytest.mark.parametrize("how", ["update", "save", "bulk_update"])
def test_a_program_can_take_a_lease_away(database, ids, how):
    batch = database.claim(ONE, "host:1")
    message = messages[0]
    message.lease_token = message.lease_expires_at = None
    if how == "update":
        messages.filter(leased_by="host:1").update(lease_token=None, lease_expires_at=None)
    elif how == "save":
        message.save()
    else:
        messages.bulk_update([message], ["lease_token", "lease_expires_at"])
    assert database.settle(batch.token, {ids[0]: Published()}) == {ids[0]}
    assert taken(database.claim(LIMITS, "host:2")) == [(ids[0], 2)]


def test_one_settle_ends_leases_in_both_places(database, ids):
    batch = database.claim(LIMITS, "host:1")
    messages.filter(id=ids[0]).update(attempts=F("attempts") + 1)
    assert not database.settle(batch.token, dict.fromkeys(ids, Published()))
    assert list(messages.published().values_list("attempts", "leased_by")) == [
        (2, "host:1"),
        (1, "host:1"),
    ]


@pytest.mark.parametrize(
    ("settlement", "attempts"),
    [(Published(), 1), (Released(), 0), (Retry(timedelta(0), "nack"), 1), (Dead("nack"), 1)],
)
def test_every_settle_leaves_the_attempts_in_the_message(database, ids, settlement, attempts):
    batch = database.claim(ONE, "host:1")
    assert not database.settle(batch.token, {ids[0]: settlement})
    assert run(f"SELECT attempts FROM {TABLE} ORDER BY id") == [(attempts,), (0,)]
    assert not MessageLease.objects.exists()


def test_what_a_dead_relay_left_goes_first_and_has_its_attempt_counted(database, ids):
    batch = database.claim(ONE, "dead")
    let_leases_run_out()
    assert taken(database.claim(LIMITS, "host:2")) == [(ids[0], 2)]
    assert database.settle(batch.token, {ids[0]: Published()}) == {ids[0]}


def test_a_locked_message_whose_lease_is_over_holds_up_its_aggregate_alone(database, ids):
    database.claim(ONE, "dead")
    let_leases_run_out()
    [other] = write(database, new_message()).values()
    with transaction.atomic():
        messages.select_for_update().get(id=ids[0])
        batch = elsewhere(lambda: database.claim(LIMITS, "host:2")).result()
    assert taken(batch) == [(other.row_id, 1)]


@pytest.mark.parametrize("change", [f"DELETE FROM {TABLE}", f"UPDATE {TABLE} SET status = 'dead'"])
@pytest.mark.parametrize("is_relay_alive", [True, False])
def test_the_lease_of_a_message_that_is_not_pending_counts_for_nothing_and_goes(
    database, ids, change, is_relay_alive
):
    batch = database.claim(ONE, "host:1")
    run(f"{change} WHERE id = {ids[0]}")
    assert not database.settle(database.claim(ONE, "host:2").token, {ids[1]: Published()})
    if is_relay_alive:
        assert database.settle(batch.token, {ids[0]: Published()}) == {ids[0]}
    else:
        let_leases_run_out()
        assert database.claim(LIMITS, "host:2") is None
    assert not MessageLease.objects.exists()


def test_a_claim_that_loses_the_conflict_over_a_lease_takes_the_next_message(
    database, ids, monkeypatch
):
    monkeypatch.setattr(postgresql, "CLAIM_LOCK_TIMEOUT", 60)
    lease = f"INSERT INTO django_outbox_messagelease VALUES ({ids[0]}, gen_random_uuid(), '2999-01-01', '')"
    with committed_while_waiting(
        lambda: run(lease), lambda: database.claim(LOOSE, "late")
    ) as batch:
        assert taken(batch) == [(ids[1], 1)]


def test_a_discard_that_waited_for_a_claim_leaves_its_message_alone(database, ids):
    with committed_while_waiting(
        lambda: database.claim(LOOSE, "host:1"), lambda: discard(messages)
    ) as done:
        assert done == Changed(changed=1, in_flight=1)


@pytest.mark.parametrize("settlement", [Published(), Released()])
def test_a_settle_that_waited_for_the_next_claim_has_lost(database, ids, settlement):
    batch = database.claim(ONE, "slow")
    let_leases_run_out()
    with committed_while_waiting(
        lambda: database.claim(ONE, "next"),
        lambda: database.settle(batch.token, {ids[0]: settlement}),
    ) as lost:
        assert lost == {ids[0]}
    assert messages.in_flight().get().leased_by == "next"


@pytest.mark.parametrize("settlement", [Published(), Released()])
def test_a_settle_that_waited_for_a_write_back_has_not(database, ids, settlement):
    batch = database.claim(ONE, "host:1")
    with committed_while_waiting(
        lambda: database.write_back_leases(ids),
        lambda: database.settle(batch.token, {ids[0]: settlement}),
    ) as lost:
        assert not lost


def claim_as_released():
    """What a relay takes that knows the message table alone."""
    return run(
        f"UPDATE {TABLE} SET lease_token = gen_random_uuid(), lease_expires_at = '2999-01-01',"
        " attempts = attempts + 1 WHERE status = 'pending' AND lease_token IS NULL RETURNING id"
    )


@pytest.mark.parametrize("is_partitioned", [False, True])
def test_a_released_relay_takes_turns_with_a_new_one(database, ids, is_partitioned):
    if is_partitioned:
        partitioned.migrate()
    try:
        batch = database.claim(ONE, "new")
        assert claim_as_released() == []
        database.settle(batch.token, {ids[0]: Published()})
        assert claim_as_released() == [(ids[1],)]
        write(database, new_message(aggregate=("invoice", "1")))
        assert database.claim(LIMITS, "new") is None
    finally:
        if is_partitioned:
            partitioned.migrate(back=True)


def test_a_released_relay_takes_over_from_a_new_one_that_died(database, ids):
    batch = database.claim(ONE, "new")
    let_leases_run_out()
    assert len(claim_as_released()) == 2
    assert database.settle(batch.token, {ids[0]: Published()}) == {ids[0]}


def test_leases_and_the_rights_of_a_role_survive_the_migration_both_ways(database, ids):
    role = f"outbox_relay_{os.getpid()}"
    batch = database.claim(ONE, "host:1")
    run(f"CREATE ROLE {role}; GRANT SELECT, UPDATE ON {TABLE} TO {role}")
    try:
        call_command("migrate", "django_outbox", "0010", verbosity=0)
        call_command("migrate", "django_outbox", verbosity=0)
        run(f"SET ROLE {role}")
        assert not database.settle(batch.token, {ids[0]: Published()})
        assert not database.settle(database.claim(ONE, "host:1").token, {ids[1]: Released()})
    finally:
        run(f"RESET ROLE; DROP OWNED BY {role}; DROP ROLE {role}")
