"""Consumer tasks without a worker: called, applied eagerly, and declared wrongly."""

from __future__ import annotations

from contextlib import suppress
from typing import Any
from uuid import uuid4

import pytest
from celery import Celery
from celery.exceptions import Retry, SoftTimeLimitExceeded
from django.db import OperationalError, transaction

from django_outbox import Message, current_context, enqueue
from django_outbox.contrib.celery import ConsumerMixin, ConsumerTask
from django_outbox.databases import Database
from django_outbox.exceptions import (
    ImproperlyConfiguredOutbox,
    MalformedMessage,
    RejectMessage,
    RetryMessage,
    TimeLimitExceeded,
)
from django_outbox.models import ProcessedMessage
from django_outbox.testing import Outbox, ScriptedPublisher
from tests.support.celery_messages import event
from tests.support.messages import received


@pytest.fixture
def app() -> Celery:
    app = Celery("project", broker="memory://", set_as_current=False)
    app.conf.task_always_eager = True
    app.conf.task_eager_propagates = True
    return app


def declared(app: Celery, **options: Any) -> tuple[Any, list[Message]]:
    """A consumer task, and the messages that it has handled."""
    handled: list[Message] = []

    @app.task(base=ConsumerTask, bind=True, name="ledger.book", shared=False, **options)
    def book(self: Any, message: Message) -> None:
        handled.append(message)
        assert current_context().causation_id == str(message.id)
        if isinstance(message.payload, dict) and message.payload.get("fail"):
            raise ValueError("no")

    return book, handled


def test_calling_a_consumer_task_twice_with_a_message_handles_it_once(
    database: Database, app: Celery
) -> None:
    book, handled = declared(app)
    message = received()
    assert [book(message), book(message)] == ["handled", "duplicate"]
    assert handled == [message]
    assert ProcessedMessage.objects.get().consumer == "ledger.book"


def test_a_test_can_call_a_consumer_task_with_a_message_that_drain_published(
    database: Database, app: Celery
) -> None:
    book, handled = declared(app)
    with transaction.atomic():
        written = enqueue("visit.finished", {"n": 1})
    publisher = ScriptedPublisher()
    Outbox().drain(publisher)
    assert handled == []
    assert book(publisher.received[0]) == "handled"
    assert [(message.id, message.payload) for message in handled] == [
        (written.message_id, {"n": 1})
    ]


def test_an_eager_consumer_task_reads_the_event_and_its_headers(
    database: Database, app: Celery
) -> None:
    book, handled = declared(app)
    message = received(
        source="/billing", correlation_id="chain-1", headers={"tenant": "acme"}, body='{"n":1}'
    )
    argument, headers = event(message)
    for expected in ("handled", "duplicate"):
        applied = book.apply((argument,), task_id=headers["id"], headers=headers)
        assert applied.get() == expected
    assert handled == [message]


def test_without_headers_the_message_id_is_the_events_id_or_else_the_task_id(
    database: Database, app: Celery
) -> None:
    book, handled = declared(app)
    message, task_id = received(), uuid4()
    book.apply((event(message)[0],), task_id=str(uuid4())).get()
    book.apply(({"n": 2},), task_id=str(task_id)).get()
    book.apply(({"n": 2},), task_id=str(task_id)).get()
    assert [each.id for each in handled] == [message.id, task_id]
    assert (handled[1].topic, handled[1].payload) == ("ledger.book", {"n": 2})


@pytest.mark.parametrize("is_event", [True, False])
def test_a_payload_with_an_unpaired_surrogate_is_handled(
    database: Database, app: Celery, is_event: bool
) -> None:
    """A text that its producer cut inside an emoji failed every attempt with a UnicodeEncodeError."""
    book, handled = declared(app)
    message = received(body='{"text": "Grüße \\ud83d"}')
    argument = event(message)[0] if is_event else message.payload
    assert book.apply((argument,), task_id=str(message.id)).get() == "handled"
    assert handled[0].payload == {"text": "Grüße \ud83d"}


def test_an_eager_consumer_task_is_retried_up_to_max_attempts(
    database: Database, app: Celery, outbox_settings: Any
) -> None:
    outbox_settings(CONSUMERS={"BACKOFF_BASE": 0.001, "BACKOFF_CAP": 0.001})
    book, handled = declared(app, max_attempts=3)
    app.conf.task_eager_propagates = False
    book.apply((event(received(body='{"fail": 1}'))[0],))
    assert [message.attempt for message in handled] == [1, 2, 3]
    assert not ProcessedMessage.objects.exists()


def test_retry_ends_the_attempt_even_with_throw_false(database: Database, app: Celery) -> None:
    """A task that went on and returned would have its message noted as processed."""
    attempts = []

    @app.task(base=ConsumerTask, bind=True, name="ledger.book", shared=False)
    def book(self: Any, message: Message) -> None:
        attempts.append(message.attempt)
        if len(attempts) < 3:
            self.retry(throw=False)

    app.conf.task_eager_propagates = False
    assert book.apply((event(received())[0],)).get() == "handled"
    assert attempts == [1, 2, 3]


def test_a_retry_that_the_handler_catches_still_happens(database: Database, app: Celery) -> None:
    attempts = []

    @app.task(base=ConsumerTask, bind=True, name="ledger.book", shared=False, max_retries=2)
    def book(self: Any, message: Message) -> None:
        attempts.append(message.attempt)
        with suppress(Exception):
            raise self.retry(exc=ValueError())

    app.conf.task_eager_propagates = False
    # Without retries left, the handler may catch its own error and finish.
    assert book.apply((event(received())[0],)).get() == "handled"
    assert attempts == [1, 2, 3]


def test_retry_with_another_databases_error_follows_the_max_retries_of_the_call(
    database: Database, app: Celery
) -> None:
    attempts = []

    @app.task(base=ConsumerTask, bind=True, name="ledger.book", shared=False, max_retries=1)
    def book(self: Any, message: Message) -> None:
        attempts.append(message.attempt)
        if len(attempts) < 4:
            self.retry(exc=OperationalError("the warehouse does not answer"), max_retries=5)

    app.conf.task_eager_propagates = False
    assert book.apply((event(received())[0],)).get() == "handled"
    assert attempts == [1, 2, 3, 4]


@pytest.mark.parametrize("arguments", [(), ({}, {})])
def test_a_consumer_task_refuses_anything_but_one_argument(
    database: Database, app: Celery, arguments: Any
) -> None:
    book, handled = declared(app, typing=False)
    with pytest.raises(MalformedMessage, match="one argument"):
        book.apply(arguments).get()
    assert handled == []


def test_a_consumer_task_rejects_a_topic_that_it_does_not_handle(
    database: Database, app: Celery
) -> None:
    book, handled = declared(app, topics=["receipt.*"])
    with pytest.raises(RejectMessage, match="topic"):
        book.apply((event(received())[0],)).get()
    assert handled == []


def test_a_task_with_its_own_strategy_is_refused(app: Celery) -> None:
    book, _ = declared(app, Strategy="celery.worker.strategy:default")
    with pytest.raises(ImproperlyConfiguredOutbox, match=r"ledger\.book.*Strategy"):
        book.name  # noqa: B018 - the task is made when the app is asked for it


def test_the_options_for_acknowledgements_are_accepted(database: Database, app: Celery) -> None:
    options = {"acks_late": False, "reject_on_worker_lost": False}
    book, _ = declared(app, acks_on_failure_or_timeout=True, **options)
    assert book(received()) == "handled"


def test_a_custom_task_class_with_consumer_mixin_is_a_consumer(
    database: Database, app: Celery
) -> None:
    class BookInvoice(ConsumerMixin, app.Task):  # type: ignore[misc, name-defined]
        name = "ledger.class"
        consumer_name = "invoices"
        max_retries = 4

        def run(self, message: Message) -> str:
            return "what is returned is ignored"

    task = app.register_task(BookInvoice())
    assert task(received()) == "handled"
    assert ProcessedMessage.objects.get().consumer == "invoices"
    assert task.retry_policy.max_attempts == 5


def test_a_task_follows_its_retry_schedule(database, app):
    book, _ = declared(app, retry_schedule=[3600, 7200])
    argument, headers = event(received(body='{"fail": true}'))
    with pytest.raises(Retry) as raised:
        book.apply([argument], headers=headers, retries=1)
    assert 7200 <= raised.value.when <= 7920
    assert book.retry_policy.max_attempts == 3


@pytest.mark.parametrize(
    ("options", "attempts"),
    [
        ({"fail_on": ValueError}, 1),
        ({"retry_on": OSError}, 1),
        ({"retry_on": ValueError}, 3),
        ({"autoretry_for": (Exception,), "dont_autoretry_for": (ValueError,)}, 1),
        ({"dont_autoretry_for": (ValueError,), "retry_on": ValueError}, 3),
    ],
)
def test_a_task_is_retried_only_after_the_exceptions_that_it_names(
    database, app, options, attempts
):
    book, handled = declared(app, max_attempts=3, **options)
    app.conf.task_eager_propagates = False
    assert book.apply([event(received(body='{"fail": true}'))[0]]).failed()
    assert len(handled) == attempts


@pytest.mark.parametrize("options", [{}, {"autoretry_for": (Exception,)}])
def test_retry_message_chooses_the_delay_and_counts_the_attempt(database, app, options):
    @app.task(base=ConsumerTask, name="ledger.book", shared=False, max_attempts=2, **options)
    def book(message):
        raise RetryMessage(123)

    argument, headers = event(received())
    with pytest.raises(Retry) as raised:
        book.apply([argument], headers=headers)
    assert raised.value.when == 123
    with pytest.raises(RetryMessage):
        book.apply([argument], headers=headers, retries=1)


def test_an_invalid_retry_schedule_is_refused_when_the_task_is_bound(app):
    with pytest.raises(ImproperlyConfiguredOutbox, match=r"retry_schedule\[0\]"):
        declared(app, retry_schedule=["5m"])[0].name  # noqa: B018 - this binds the task


@pytest.mark.parametrize(
    ("options", "attempts"),
    [
        ({"retry_on": OSError}, 3),
        ({"fail_on": TimeLimitExceeded}, 1),
        ({"fail_on": SoftTimeLimitExceeded}, 1),
        ({"fail_on": Exception}, 1),
        ({"fail_on": Exception, "retry_on": TimeLimitExceeded}, 3),
        ({"fail_on": Exception, "retry_on": SoftTimeLimitExceeded}, 3),
    ],
)
def test_a_soft_time_limit_is_retried_unless_fail_on_names_it(database, app, options, attempts):
    handled = []

    @app.task(base=ConsumerTask, name="ledger.book", shared=False, max_attempts=3, **options)
    def book(message):
        handled.append(message)
        raise SoftTimeLimitExceeded

    app.conf.task_eager_propagates = False
    assert book.apply([event(received())[0]]).failed()
    assert len(handled) == attempts
