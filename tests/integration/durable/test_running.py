"""A stored call runs as it would in Celery."""

import asyncio
from contextlib import suppress
from io import StringIO
from uuid import NAMESPACE_URL, uuid5

import pytest
from asgiref.sync import sync_to_async
from celery import Task, chord, signals
from celery.contrib.django.task import DjangoTask
from celery.exceptions import Ignore, Reject, Retry
from django.core.management import call_command
from django.db import OperationalError, connection, transaction

from django_outbox import enqueue, reply
from django_outbox.encryption import Erased
from django_outbox.models import Delivery, Outage, OutboxMessage, Quota
from tests.support.databases import on_every_database, on_mysql
from tests.support.durable_shop import book, booked, outcomes
from tests.support.early_commits import commit_early
from tests.support.publishing import make_message

ORDER = {"headers": {"outbox-order-key": "invoice 7"}}


def requeue():
    call_command("outbox_dead_letters", "--requeue", "--all", stdout=StringIO())


@pytest.fixture
def add(durable):
    return durable.task("shop.add")(lambda *numbers: sum(numbers))


@pytest.fixture
def heard():
    """The signals that tasks of the shop have sent."""
    names = ["received", "prerun", "success", "failure", "retry", "revoked", "postrun"]
    found, receivers = [], {}
    for name in names:

        def receiver(sender, request=None, name=name, **kwargs):
            if (request if name == "received" else sender).name.startswith("shop."):
                found.append(name)

        receivers[name] = getattr(signals, f"task_{name}").connect(receiver, weak=False)
    yield found
    for name, receiver in receivers.items():
        getattr(signals, f"task_{name}").disconnect(receiver)


@pytest.mark.parametrize("options", [{}, {"compression": "zlib"}, {"serializer": "pickle"}])
def test_the_task_gets_its_arguments_and_its_request(durable, heard, options):
    durable.app.conf.accept_content = ["json", "pickle"]

    @durable.task("shop.describe", bind=True)
    def describe(self, number, *, text):
        it = self.request
        flags = it.called_directly, it.is_eager, connection.in_atomic_block
        return [number, text, it.id, it.retries, it.headers["shop"], *flags]

    result = describe.apply_async(
        [7], {"text": "ü"}, task_id="order-7", headers={"shop": "north"}, **options
    )
    durable.work()
    assert result.get(timeout=1) == [7, "ü", "order-7", 0, "north", False, False, False]
    assert heard == ["received", "prerun", "success", "postrun"]


def test_celerys_first_protocol_works(durable, add):
    durable.app.conf.task_protocol = 1
    result = add.delay(1, 2)
    durable.shop.take()
    durable.app.conf.task_protocol = 2
    del durable.app.amqp
    durable.later()
    assert result.get(timeout=1) == 3


def test_a_format_that_accept_content_forbids_is_a_dead_letter(durable, add):
    add.apply_async([1], serializer="pickle")
    durable.work()
    assert outcomes() == [("dead", "malformed")]
    assert "accept_content" in Delivery.objects.get().last_error


def test_the_tasks_own_class_may_change_the_arguments_and_forbid_queries(durable):
    def forbid(*args):
        raise AssertionError("The task has made a query.")

    class Own(Task):
        def __call__(self, *args, **kwargs):
            with connection.execute_wrapper(forbid):
                return super().__call__(*args, factor=10, **kwargs)

    for atomic in (False, True):
        scale = durable.task(f"shop.scale{atomic}", base=Own, atomic=atomic, typing=False)
        result = scale(lambda number, factor: number * factor).delay(2)
        durable.work()
        assert result.get(timeout=1) == 20


def test_a_task_that_forbids_queries_may_call_another_task(durable):
    def forbid(*args):
        raise PermissionError

    @durable.task("shop.report")
    def report():
        with connection.execute_wrapper(forbid):
            other.delay(1)
            with pytest.raises(PermissionError):
                book(2)

    other = durable.task("shop.book")(book)
    report.delay()
    assert durable.work() == []
    assert (booked(), outcomes()) == ([1], [("done", "")] * 2)


@pytest.mark.parametrize("error", [ValueError("declined"), OperationalError("deadlock detected")])
def test_a_task_that_raises_is_one_dead_letter_and_is_not_repeated(durable, heard, error):
    @durable.task("shop.pay", acks_late=True)
    def pay():
        book(1)
        raise error

    result = pay.delay()
    durable.work(), durable.later()
    assert (booked(), outcomes(), result.state) == ([1], [("dead", "raised")], "FAILURE")
    assert heard.count("failure") == 1


@on_every_database
def test_retries_are_one_call_and_a_requeue_resets_them_and_continues_the_chain(durable):
    seen, is_fixed = [], False

    @durable.task("shop.poll", bind=True, max_retries=2)
    def poll(self, page):
        seen.append((self.request.id, self.request.retries, page))
        if not is_fixed:
            with transaction.atomic():  # Its rollback must not take the retry with it.
                raise self.retry([page + 1], exc=ConnectionError(), countdown=60)
        return page

    (poll.s(1).set(task_id="poll") | durable.task("shop.book")(book).s()).delay()
    durable.work()
    assert (seen, outcomes()) == ([("poll", 0, 1)], [("pending", "raised")])
    durable.later(), durable.later()
    assert (outcomes(), OutboxMessage.objects.count()) == ([("dead", "raised")], 1)
    is_fixed = True
    requeue()
    durable.later()
    assert seen == [("poll", 0, 1), ("poll", 1, 2), ("poll", 2, 3), ("poll", 0, 3)]
    assert booked() == [3]


def test_a_retry_can_move_to_another_queue(durable):
    apart = f"{durable.shop.queue}-apart"

    @durable.task("shop.book", bind=True)
    def moving(self):
        if not self.request.retries:
            raise self.retry(queue=apart)
        book(1)

    moving.delay()
    durable.work(), durable.later()
    assert booked() == []
    durable.work(apart)
    assert booked() == [1]


def test_a_retry_that_does_not_end_the_task_is_a_new_call(durable):
    @durable.task("shop.book", bind=True)
    def again(self):
        book(self.request.retries)
        if not self.request.retries:
            self.retry(throw=False)

    again.delay()
    durable.work(), durable.later()
    assert booked() == [0, 1]


@pytest.mark.parametrize("is_eager", [False, True])
@pytest.mark.parametrize("ending", ["returns", "returns the retry", "catches it", "ignores"])
def test_an_atomic_task_that_has_asked_for_a_retry_is_rolled_back(durable, ending, is_eager):
    @durable.task("shop.book", bind=True, atomic=True)
    def again(self):
        book(self.request.retries)
        retry = None
        if self.request.retries < 2:
            with suppress(Retry):
                retry = self.retry(throw=ending == "catches it")
            if ending == "ignores":
                raise Ignore
        return retry if ending == "returns the retry" else None

    durable.app.conf.task_always_eager = is_eager
    again.delay()
    durable.work(), durable.later(), durable.later()
    assert booked() == [2]
    assert [status for status, _ in outcomes()] == ([] if is_eager else ["done"])


@on_every_database
def test_the_order_header_spans_tasks_and_a_retry_keeps_its_place(durable):
    @durable.task("shop.create", autoretry_for=[ConnectionError], bind=True)
    def create(self):
        if not self.request.retries:
            raise ConnectionError
        book(1)

    create.apply_async(**ORDER)
    durable.task("shop.book")(book).apply_async([2], **ORDER)
    durable.work()
    assert booked() == []
    durable.later()
    assert booked() == [1, 2]


def test_chains_callbacks_and_chords_go_through_the_database(durable, add):
    link = durable.task("shop.book")(book).s()
    chained = (add.s(1, 2) | add.s(10) | add.s(100)).apply_async(link=link)
    joined = chord([add.s(1), add.s(2)], durable.task("shop.sum")(lambda it: sum(it)).s()).delay()
    assert durable.work() == durable.later() == []
    assert (chained.get(timeout=1), joined.get(timeout=1), booked()) == (113, 3, [113])


def test_an_error_callback_is_stored(durable):
    errback = durable.task("shop.errback")(lambda task_id: book(1))
    durable.task("shop.fail")(lambda: 1 / 0).apply_async(link_error=errback.s())
    assert durable.work() == []
    assert booked() == [1]


def test_a_replacement_survives_the_tasks_own_rollback(durable, add):
    @durable.task("shop.replaced", bind=True)
    def replaced(self):
        with transaction.atomic():
            raise self.replace(add.s(1, 2))

    result = replaced.delay()
    assert durable.work() == []
    assert result.get(timeout=1) == 3


@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        (Ignore(), ("done", "")),
        (Reject("no"), ("dead", "handler_rejected")),
        (Reject("later", requeue=True), ("pending", "handler_postponed")),
    ],
)
def test_ignore_and_reject(durable, error, outcome):
    @durable.task("shop.choosy")
    def choosy():
        raise error

    choosy.delay()
    durable.work()
    assert outcomes() == [outcome]


def test_a_call_that_was_rejected_with_requeue_is_redelivered(durable):
    @durable.task("shop.choosy", bind=True, acks_late=True)
    def choosy(self):
        if not self.request.delivery_info["redelivered"]:
            raise Reject(requeue=True)
        book(1)

    choosy.delay()
    durable.work(), durable.later()
    assert booked() == [1]


@pytest.mark.parametrize("atomic", [False, True])
def test_an_exception_in_throws_fails_the_result_but_is_no_dead_letter(durable, atomic):
    task = durable.task("shop.reserve", throws=(ZeroDivisionError,), atomic=atomic)
    result = (task(lambda: book(1) or 1 / 0).s() | durable.task("shop.book")(book).si(2)).delay()
    durable.work()
    assert (result.parent.state, outcomes()) == ("FAILURE", [("done", "expected")])
    assert booked() == ([] if atomic else [1])


def test_an_expired_call_is_revoked_and_is_no_dead_letter(durable, heard):
    result = durable.task("shop.book")(book).apply_async([1], expires=-1)
    durable.work()
    assert (booked(), outcomes()) == ([], [("discarded", "expired")])
    assert (result.state, heard) == ("REVOKED", ["revoked"])


@on_every_database
@pytest.mark.parametrize("stage", ["outbox", "countdown", "retry"])
def test_revoke_reaches_a_waiting_call(durable, heard, stage):
    @durable.task("shop.poll", bind=True)
    def poll(self):
        book(1)
        raise self.retry(countdown=3600)

    result = poll.apply_async(countdown=3600 if stage == "countdown" else None)
    if stage != "outbox":
        durable.work()
    result.revoke()
    durable.shop.tick()
    assert (booked(), outcomes()) == ([1] * (stage == "retry"), [("discarded", "stopped")])
    assert (result.state, heard[-1]) == ("REVOKED", "revoked")


def test_a_call_that_is_revoked_while_it_runs_is_not_retried(durable):
    @durable.task("shop.poll", bind=True)
    def poll(self):
        book(1)
        self.app.control.revoke(self.request.id)
        raise self.retry()

    poll.delay()
    durable.work(), durable.later()
    assert (booked(), outcomes()) == ([1], [("discarded", "stopped")])


@pytest.mark.parametrize("autoretry_for", [(), (ConnectionError,)])
def test_an_outage_postpones_the_call_without_failing_it(durable, heard, autoretry_for):
    retries, is_down = [], True

    @durable.task("shop.send", outage_on=[ConnectionError], autoretry_for=autoretry_for, bind=True)
    def send(self):
        retries.append(self.request.retries)
        if is_down:
            raise ConnectionError

    result = send.delay()
    durable.work()
    assert (result.state, outcomes()) == ("RETRY", [("pending", "service_down")])
    assert Outage.objects.get().topic == "durable-task.shop.send"
    is_down = False
    durable.later()
    assert (result.state, retries, "failure" in heard) == ("SUCCESS", [0, 0], False)


@pytest.mark.parametrize("option", ["max_rate", "rate_limit"])
def test_a_rate_holds_back_only_its_own_task(durable, option):
    limited, free = durable.task("shop.limited", **{option: "1/h"})(book), durable.task("shop.free")
    with transaction.atomic():
        limited.delay(1), limited.delay(2)
        free(book).delay(3)
    durable.work(), durable.shop.tick()
    assert sorted(booked()) == [1, 3]
    assert Quota.objects.get().task == "shop.limited"


def test_a_replay_runs_a_finished_call_again_only_with_force(durable):
    durable.task("shop.book")(book).delay(1)
    durable.work()
    replay = "outbox_replay", "--id", str(OutboxMessage.objects.get().message_id)
    call_command(*replay, "--consumer", "celery-tasks", stdout=StringIO())
    durable.later()
    assert booked() == [1]
    call_command(*replay, "--consumer", "celery-tasks", "--force", stdout=StringIO())
    durable.later()
    assert booked() == [1, 1]


def test_the_dead_letter_of_a_result_that_cannot_be_encoded_says_that_the_task_has_returned(
    durable,
):
    durable.task("shop.pay")(lambda: book(1) or object()).delay()
    durable.work()
    assert (booked(), outcomes()) == ([1], [("dead", "raised")])
    assert "EncodeError after the task had returned" in Delivery.objects.get().last_error


@pytest.mark.parametrize("patterns", [["shop.pay"], []], ids=["only this task", "turned off"])
@pytest.mark.parametrize("method", ["delay", "delay_on_commit"])
def test_an_atomic_tasks_call_of_an_ordinary_task_rolls_back_with_it(durable, patterns, method):
    mail = durable.task("shop.mail", base=DjangoTask)(lambda: None)

    @durable.task("shop.pay", atomic=True, bind=True)
    def pay(self):
        getattr(mail, method)()
        if not self.request.retries:
            self.retry()

    pay.delay()
    durable.configure(DURABLE=patterns)
    assert (durable.work(), durable.later()) == ([], ["shop.mail"])
    assert OutboxMessage.objects.get(kind="celery_task").status == "published"


@pytest.mark.parametrize("join", ["chain", "link"])
@pytest.mark.parametrize(("is_ignored", "is_immutable"), [(1, 1), (1, 0), (0, 1)])
def test_an_atomic_task_may_return_anything_if_nobody_reads_it(
    durable, join, is_ignored, is_immutable
):
    declare = durable.task("shop.pay", atomic=True, ignore_result=bool(is_ignored))
    first = declare(lambda: book(1) or object()).s()
    second = durable.task("shop.book")(book).s(2).set(immutable=bool(is_immutable))
    (first | second if join == "chain" else first.set(link=[second])).delay()
    durable.work()
    if is_ignored and is_immutable:
        assert (booked(), outcomes()) == ([1, 2], [("done", ""), ("done", "")])
    else:
        assert (booked(), outcomes()) == ([], [("dead", "raised")])


@on_mysql
@pytest.mark.parametrize("error", [None, ValueError], ids=["returns", "retries"])
def test_an_atomic_task_that_commits_early_is_a_dead_letter_and_can_be_requeued(
    database, durable, error
):
    is_fixed = False

    @durable.task("shop.pay", atomic=True, autoretry_for=(Exception,))
    def pay():
        if not is_fixed:
            commit_early()
            if error:
                raise error
        book(1)

    pay.delay()
    durable.work()
    assert outcomes() == [("dead", "partly_committed")]
    assert booked() == []
    is_fixed = True
    requeue()
    durable.later()
    assert booked() == [1]


def truncate():
    with connection.cursor() as cursor:
        cursor.execute("TRUNCATE testapp_balance")


def write_in_another_thread():
    asyncio.run(sync_to_async(book)(2))


@on_mysql
@pytest.mark.parametrize("unsafe", [truncate, write_in_another_thread])
def test_an_atomic_tasks_unsafe_write_is_refused_and_not_retried(database, durable, unsafe):
    @durable.task("shop.pay", atomic=True, autoretry_for=(Exception,))
    def pay():
        book(1)
        unsafe()

    pay.delay()
    durable.work()
    assert outcomes() == [("dead", "handler_rejected")]
    assert booked() == []


@on_mysql
def test_an_atomic_task_that_has_caught_a_deadlock_runs_again(database, durable):
    runs = []

    @durable.task("shop.pay", atomic=True)
    def pay():
        runs.append(1)
        if len(runs) == 1:
            connection.cursor().execute("ROLLBACK")  # As MySQL does to the loser of a deadlock.
        book(len(runs))

    pay.delay()
    durable.work()
    durable.later()
    assert booked() == [2]


@pytest.mark.parametrize("is_atomic", [False, True])
def test_a_task_that_uses_an_erased_value_is_a_dead_letter(durable, is_atomic):
    @durable.task("shop.greet", atomic=is_atomic)
    def greet():
        return f"Dear {Erased()}"

    greet.delay()
    durable.work()
    assert outcomes() == [("dead", "erased")]


@pytest.mark.parametrize("is_atomic", [False, True])
@pytest.mark.parametrize(("ids", "error"), [("ABA", "has been sent since"), ("AA", "payload")])
def test_a_task_cannot_drop_a_corrected_reply(durable, is_atomic, ids, error):
    runs = list(zip(ids, "ABA", strict=False))

    @durable.task("shop.reply", atomic=is_atomic)
    def answer():
        name, result = runs.pop(0)
        reply_id = uuid5(NAMESPACE_URL, name)
        with transaction.atomic():
            enqueue("entry.booked", {"n": result}, message_id=reply_id, on_conflict="ignore")

    answer.delay()
    durable.work()
    call = Delivery.objects.filter(destination__name="celery-tasks")
    for _ in ids[1:]:
        options = [f"--id={call.done().get().message_id}", "--consumer=celery-tasks", "--force"]
        call_command("outbox_replay", *options, stdout=StringIO())
        durable.later()
    assert error in call.dead().get().last_error


@pytest.mark.parametrize("is_atomic", [False, True])
def test_a_task_that_runs_again_sends_only_its_corrected_replies(durable, is_atomic):
    runs = ["XA", "XB", "XA"]
    message = make_message()

    @durable.task("shop.reply", atomic=is_atomic)
    def answer():
        for result in runs.pop(0):
            reply(message, "entry.booked", {"n": result})

    for _ in range(3):
        answer.delay()
        durable.work()
    sent = OutboxMessage.objects.filter(topic="entry.booked").order_by("id")
    assert "".join(each.payload["n"] for each in sent) == "XABA"
