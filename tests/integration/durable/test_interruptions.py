"""Nothing is lost, and nothing is repeated unasked, wherever a run is cut short."""

from io import StringIO

import pytest
from celery import Task, chord, signals
from celery.exceptions import Ignore, WorkerLostError
from celery.signals import task_postrun
from django.core.management import call_command
from django.db import ProgrammingError, connection, transaction

from django_outbox.durable.worker import attempt, settling
from django_outbox.models import Delivery, OutboxMessage
from tests.support.databases import on_every_database, on_postgresql, on_postgresql_and_mysql
from tests.support.durable_shop import book, booked, outcomes
from tests.support.tenants import OWN_TABLES, active, tenant

pytestmark = pytest.mark.slow

DONE, INTERRUPTED = ("done", ""), ("dead", "crashed")


def die(durable):
    """Work until a task raises KeyboardInterrupt, which no attempt catches, so that no outcome is stored."""
    with pytest.raises(KeyboardInterrupt):
        durable.work()


def once(error=KeyboardInterrupt):
    """Return a function that raises the error when it is first called."""
    errors = [error]

    def call(*args, **kwargs):
        if errors:
            raise errors.pop()

    return call


def statuses():
    return [status for status, _ in outcomes()]


@on_every_database
@pytest.mark.parametrize(
    ("options", "effects", "status"),
    [({}, [1], "dead"), ({"acks_late": True}, [1, 1], "done"), ({"atomic": True}, [1], "done")],
)
def test_after_a_crash_only_a_task_that_allows_it_runs_again(durable, options, effects, status):
    crash = once()
    durable.task("shop.book", **options)(lambda: book(1) or crash()).delay()
    die(durable)
    durable.later(), durable.later()
    assert (booked(), outcomes()) == (effects, [(status, "crashed")])


@pytest.mark.parametrize("error", [KeyboardInterrupt, SystemExit])
def test_an_interrupted_call_says_so_and_fails_its_result(durable, error):
    crash = once(error)
    result = durable.task("shop.pay")(lambda: crash()).delay()
    die(durable) if error is KeyboardInterrupt else durable.work()
    durable.later()
    assert outcomes() == [INTERRUPTED]
    assert "interrupted" in Delivery.objects.get().last_error
    with pytest.raises(WorkerLostError):
        result.get(timeout=1)


def test_the_error_callback_of_a_lost_call_runs_in_the_tenant_of_its_outbox(durable, settings):
    settings.OUTBOX_TENANTS, seen, crash = OWN_TABLES, [], once(SystemExit)
    errback = durable.task("shop.undo")(lambda request, error, traceback: seen.append(active.get()))
    with tenant("acme"):
        durable.task("shop.pay")(lambda: crash()).apply_async(link_error=errback.s())
    durable.work()
    assert seen == ["acme"]


@pytest.mark.parametrize(("hook", "divisor"), [("on_success", 1), ("on_failure", 0)])
def test_a_hooks_call_is_stored_at_once_and_in_the_tenant_that_it_names(
    durable, settings, hook, divisor
):
    def notify_and_crash(*args):
        with tenant("beta"):
            notify.delay()
        assert OutboxMessage.objects.count() == 2
        raise SystemExit

    settings.OUTBOX_TENANTS, seen = OWN_TABLES, []
    notify = durable.task("shop.notify")(lambda: seen.append(active.get()))
    with tenant("acme"):
        durable.task("shop.pay", **{hook: notify_and_crash})(lambda: 1 / divisor).delay()
    durable.work()
    assert seen == ["beta"]


@on_postgresql
@pytest.mark.parametrize("sequel", ["body", "error callback", "error callback of the body"])
def test_what_follows_a_task_waits_for_the_database_if_it_may_not_bypass_it(
    durable, monkeypatch, sequel
):
    def end_in_outage():
        connection.close()
        monkeypatch.setitem(connection.settings_dict, "NAME", "missing_database")
        assert sequel == "body"

    def end_outage(sender, **kwargs):
        connection.settings_dict["NAME"] = name

    name, first = connection.settings_dict["NAME"], durable.task("shop.first")(end_in_outage).si()
    last = durable.task("shop.last", atomic=True)(lambda: book(1)).si()
    if sequel == "error callback":
        first.on_error(last).delay()
    else:
        chord([first], last if sequel == "body" else first.clone().on_error(last)).delay()
    signals.task_postrun.connect(end_outage)
    try:
        durable.work()
    finally:
        signals.task_postrun.disconnect(end_outage)
    assert (booked(), statuses()[-1]) == ([1], "done")


def test_the_repetitions_after_crashes_are_bounded(durable, outbox_settings):
    outbox_settings(CONSUMERS={"MAX_ATTEMPTS": 3})

    @durable.task("shop.poison", acks_late=True)
    def poison():
        book(1)
        raise SystemExit

    poison.delay()
    for _ in range(5):
        durable.later()
    assert (booked(), outcomes()) == ([1, 1, 1], [INTERRUPTED])


def test_the_calls_behind_a_crashing_one_are_not_interrupted(durable):
    task, crash = durable.task("shop.book")(lambda n: book(n) or (n == 6 and crash())), once()
    with transaction.atomic():
        for number in range(10):
            task.delay(number)
    die(durable)
    durable.later()
    assert sorted(booked()) == list(range(10))
    assert statuses() == ["done"] * 6 + ["dead"] + ["done"] * 3


def test_a_failure_that_could_not_be_stored_does_not_repeat_the_task(durable, monkeypatch):
    durable.task("shop.pay")(lambda: book(1) or 1 / 0).delay()
    with monkeypatch.context() as patched:
        patched.setattr(attempt, "store_outcome", once())
        die(durable)
    durable.later()
    assert (booked(), outcomes()) == ([1], [INTERRUPTED])


@on_postgresql_and_mysql
def test_a_task_that_has_returned_is_settled_on_a_new_connection(durable, monkeypatch):
    store, tries = attempt.store_outcome, []

    def lose_connection(*args):
        tries.append(connection.connection)
        if len(tries) == 1:
            connection.connection.close()
        return store(*args)

    monkeypatch.setattr(attempt, "store_outcome", lose_connection)
    task = durable.task("shop.book")(book)
    (task.si(1) | task.si(2)).delay()
    durable.work()
    assert (booked(), outcomes()) == ([1, 2], [DONE, DONE])


@on_every_database
def test_a_late_success_clears_the_interruption_and_continues_the_chain(durable):
    @durable.task("shop.pay")
    def pay():
        if not booked():
            book(1)
            durable.later()  # The lease ends, and another worker finds the call.
            assert outcomes() == [INTERRUPTED]
        return 2

    (pay.s() | durable.task("shop.book")(book).s()).delay()
    durable.work()
    assert (booked(), outcomes()) == ([1, 2], [DONE, DONE])


@pytest.mark.parametrize("options", [{"acks_late": True}, {"atomic": True}])
def test_a_crash_just_after_the_task_neither_loses_nor_doubles_its_chain(durable, options):
    crash = once()
    base = type("Crashing", (Task,), {"on_success": lambda *args: crash()})
    first = durable.task("shop.first", base=base, **options)(lambda: book(1) or 2)
    result = (first.s() | durable.task("shop.book")(book).s()).delay()
    die(durable)
    durable.later(), durable.later()
    assert booked() == ([1, 2] if "atomic" in options else [1, 1, 2])
    assert (result.parent.get(timeout=1), statuses()) == (2, ["done", "done"])
    assert not OutboxMessage.objects.earliest("id").payload.get("has_returned")


def test_a_crash_just_after_a_retry_does_not_double_the_call(durable):
    crash = once()
    base = type("Crashing", (Task,), {"on_retry": lambda *args: crash()})

    @durable.task("shop.poll", base=base, bind=True, acks_late=True)
    def poll(self):
        if not self.request.retries:
            raise self.retry()
        book(1)

    poll.delay()
    die(durable)
    for _ in range(4):
        durable.later()
    assert (booked(), statuses()) == ([1], ["done"])


@on_every_database
def test_atomic_rolls_back_changes_and_calls_but_not_a_retry(durable):
    follow = durable.task("shop.book")(book)

    @durable.task("shop.order", atomic=True, bind=True)
    def order(self):
        book(1)
        follow.delay(2)
        if not self.request.retries:
            raise self.retry()

    order.delay()
    durable.work()
    assert booked() == []
    durable.later()
    assert booked() == [1, 2]


@pytest.mark.parametrize("ending", ["ignore", "replace"])
def test_atomic_commits_after_ignore_and_replace(durable, ending):
    follow = durable.task("shop.book")(book)

    @durable.task("shop.order", atomic=True, bind=True)
    def order(self):
        book(1)
        raise Ignore if ending == "ignore" else self.replace(follow.s(2))

    order.delay()
    assert durable.work() == []
    assert booked() == ([1] if ending == "ignore" else [1, 2])


@on_postgresql
def test_a_commit_that_fails_shows_neither_the_result_nor_the_next_step(durable):
    @durable.task("shop.order", atomic=True)
    def order():
        with connection.cursor() as cursor:
            cursor.execute("CREATE TEMP TABLE once (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)")
            cursor.execute("INSERT INTO once VALUES (1), (1)")
        return 2

    result = (order.s() | durable.task("shop.book")(book).s()).delay()
    durable.work()
    assert (result.parent.state, booked(), outcomes()) == ("FAILURE", [], [("dead", "raised")])


@on_postgresql
def test_an_atomic_task_that_hides_an_aborted_transaction_has_not_succeeded(durable):
    @durable.task("shop.order", atomic=True)
    def order():
        book(1)
        try:
            connection.cursor().execute("SELECT 1 / 0")
        except Exception:
            return

    result = order.delay()
    durable.work()
    assert (result.state, booked(), statuses()) == ("FAILURE", [], ["dead"])


@on_postgresql_and_mysql
@pytest.mark.parametrize(("atomic", "status"), [(True, "done"), (False, "dead")])
def test_only_an_atomic_task_runs_again_after_it_has_lost_its_connection(durable, atomic, status):
    is_first = [True]

    @durable.task("shop.order", atomic=atomic)
    def order():
        book(1)
        if is_first and is_first.pop():
            connection.connection.close()
            book(2)

    result = order.delay()
    durable.work(), durable.later()
    assert (booked(), statuses(), result.successful()) == ([1], [status], atomic)


def test_requeueing_an_atomic_call_that_has_committed_only_continues_its_chain(
    durable, outbox_settings
):
    outbox_settings(CONSUMERS={"MAX_ATTEMPTS": 1})
    crash = once()
    base = type("Crashing", (Task,), {"on_success": lambda *args: crash()})
    first = durable.task("shop.first", base=base, atomic=True)(lambda: book(1) or 2)
    (first.s() | durable.task("shop.book")(book).s()).delay()
    die(durable)
    durable.later()
    assert outcomes() == [INTERRUPTED]
    call_command("outbox_dead_letters", "--requeue", "--all", stdout=StringIO())
    durable.later()
    assert booked() == [1, 2]


@pytest.mark.parametrize(("patterns", "effects"), [(["#"], []), (["other"], [1])])
def test_an_eager_call_gets_a_transaction_if_its_task_is_durable(durable, patterns, effects):
    durable.configure(DURABLE=patterns)
    durable.app.conf.task_always_eager = True
    assert durable.task("shop.order", atomic=True)(lambda: book(1) or 1 / 0).delay().failed()
    assert (booked(), OutboxMessage.objects.count()) == (effects, 0)


def test_an_outcome_that_can_never_be_stored_is_an_interruption(durable, monkeypatch):
    def fail(*args):
        raise ProgrammingError("permission denied")

    monkeypatch.setattr(settling, "inbox_row", fail)
    durable.task("shop.book")(book).delay(1)
    durable.work(), durable.later()
    assert (booked(), outcomes()) == ([1], [INTERRUPTED])


@on_postgresql_and_mysql
@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("is_manual", [False, True])
def test_a_task_that_leaves_autocommit_off_spoils_neither_its_callbacks_nor_the_worker(
    durable, is_manual, fails
):
    @durable.task("shop.import")
    def load():
        book(1)
        transaction.set_autocommit(False) if is_manual else transaction.atomic().__enter__()
        book(2)
        if fails:
            raise ValueError

    def close(**kwargs):  # Celery's Django fixup does this in a worker.
        connection.close()

    other = durable.task("shop.book")(lambda amount: book(amount))
    load.apply_async(link=other.si(3), link_error=other.si(4))
    task_postrun.connect(close)
    try:
        durable.work()
    finally:
        task_postrun.disconnect(close)
    assert booked() == [1, 4 if fails else 3]
    assert statuses() == ["dead" if fails else "done", "done"]
