"""Turn a held envelope into Celery's request, and give that to the pool when its turn comes."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property, partial
from typing import Any

from django_outbox.brokers.celery.compat import connection_errors
from django_outbox.brokers.celery.project import project_app
from django_outbox.celery_workers.keeper import Keeper
from django_outbox.durable import compat
from django_outbox.durable.consumer import task_of
from django_outbox.durable.worker.answers import Refusal, answer
from django_outbox.durable.worker.held import HeldCall
from django_outbox.durable.worker.holding import HeldCalls
from django_outbox.durable.worker.line import Line
from django_outbox.durable.worker.request import CallMessage
from django_outbox.durable.worker.waiting import DatabaseWaits
from django_outbox.exceptions import UnknownTask


class Opener:
    """Opens the envelopes of one worker."""

    def __init__(self, keeper: Keeper, line: Line, calls: HeldCalls, waits: DatabaseWaits) -> None:
        self.to_pool: Callable[[Any], object] | None = None
        """Celery's own way into the pool, if the line has replaced it."""
        self._keeper = keeper
        self._line = line
        self._calls = calls
        self._waits = waits
        self._strategies: dict[str, Callable[..., Any]] = {}

    def disconnect(self) -> None:
        """Forget what belongs to the broker's connection."""
        self._strategies.clear()

    def prepare(self, held: HeldCall, callbacks: Any) -> None:
        """Make the call ready to start, or let it wait for its row. Call this in the main loop."""
        if held not in self._calls:
            return
        try:
            message = self._open(held) if held.envelope.payload else None
        except UnknownTask as error:
            held.refuse(error)
            return
        except Exception:  # The row may have been re-encrypted since.
            message = None
        if message is not None:
            self._hand_over(held, message, callbacks)
        elif held.offer.outbox.database in self._waits.down:
            held.give_back()
        else:
            self._waits.begin(held, partial(self._load, held, callbacks))

    def _open(self, held: HeldCall) -> CallMessage:
        __traceback_hide__ = True
        held.task = task_of(project_app(), held.envelope.payload)
        if held.task is None:
            raise UnknownTask("the task is not in this worker's code")
        message = CallMessage(held.task.app, held.envelope, self._accepted_content)
        message.held = held  # Celery's request keeps the message, and so leads to the stored call.
        return message

    @cached_property
    def _accepted_content(self) -> list[str]:
        return list(project_app().conf.accept_content or ())

    def _load(self, held: HeldCall, callbacks: Any) -> None:
        """Read the call from its row, because its envelope has no usable copy."""
        __traceback_hide__ = True
        offer = held.offer
        if not (found := list(offer.messages.values_list("payload", "headers"))):
            self._keeper.in_main_loop(partial(answer, Refusal.ROW_MISSING, held))
            return
        payload, headers = found[0]
        attempts, requeues = next(
            iter(offer.deliveries.values_list("attempts", "requeues")), (0, 0)
        )
        held.renew(payload=payload, headers=headers, attempts=attempts, requeues=requeues or 0)
        try:
            message = self._open(held)
        except Exception as error:
            self._keeper.in_main_loop(partial(held.refuse, error))
        else:
            self._keeper.in_main_loop(partial(self._hand_over, held, message, callbacks))

    def _hand_over(self, held: HeldCall, message: CallMessage, callbacks: Any) -> None:
        __traceback_hide__ = True
        consumer = self._keeper.consumer
        task = held.task
        if consumer is None or held not in self._calls:
            return  # The connection was lost, so the broker delivers the envelope again.
        self._waits.end(held)
        try:
            if task.name not in self._strategies:
                self._strategies[task.name] = compat.strategy_for(
                    task, consumer, _Pool(consumer.pool), partial(self._on_request, consumer)
                )
            if message.sent_event and consumer.event_dispatcher:
                consumer.event_dispatcher.send("task-sent", **message.sent_event)
            # A rejected envelope is acknowledged too, because only the row decides on another run.
            self._strategies[task.name](
                message, None, held.acknowledge, held.acknowledge, callbacks
            )
        except Exception as error:
            if isinstance(error, connection_errors(consumer)):
                raise
            held.request = None
            held.refuse(error)
        # The task's own Request may have dropped the call, or given it to Celery's timer.
        if not (held.is_ready or held.envelope.eta):
            self._line.leave(held.place)
        self._calls.note_request(held)
        self._line.advance()

    def _on_request(self, consumer: Any, request: Any) -> None:
        held = request.message.held
        held.is_ready = True
        held.place.start = partial(self._start, consumer, request)
        if held.envelope.eta:  # The call itself has none, so Celery has set no timer.
            self._line.join(held.place)

    def _start(self, consumer: Any, request: Any) -> None:
        __traceback_hide__ = True
        held = request.message.held
        try:
            (self.to_pool or consumer.on_task_request)(request)
        except Exception as error:
            if held.is_in_pool or isinstance(error, connection_errors(consumer)):
                raise
            held.request = None
            held.refuse(error)


class _Pool:
    """The worker's pool, as Celery's requests for stored calls see it."""

    def __init__(self, pool: Any) -> None:
        self._pool = pool

    def apply_async(self, trace: Any, args: Any, **options: Any) -> Any:
        __traceback_hide__ = True
        return options["callback"].__self__.message.held.apply(self._pool, args, options)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._pool, name)
