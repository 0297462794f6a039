"""One run of a task's function, as seen from inside Celery's tracer.

The tracer calls the task, sends the calls that follow it, and stores its result, all in one function.
``surround()`` puts a ``__call__`` method between the tracer and the task's own classes. There, ``atomic=True``
opens its transaction, and a ``Run`` notes how the function has ended.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from celery.exceptions import Ignore

from django_outbox.brokers.celery.calls.task_classes import rebase
from django_outbox.brokers.celery.durable import compat
from django_outbox.brokers.celery.durable.session import only_wrappers
from django_outbox.brokers.celery.state import is_resending
from django_outbox.databases import database_for, outbox_alias
from django_outbox.databases.compat import execute_wrappers
from django_outbox.startup.lazy import on_use

if TYPE_CHECKING:
    from django_outbox.brokers.celery.calls.storing import Captured, NewCall


class NextCall(NamedTuple):
    """A retry or a next step, which is stored together with the outcome of the call that made it."""

    call: Captured
    new: NewCall


@dataclass(slots=True, eq=False)
class Run:
    """What happens while the tracer runs one stored call."""

    task: Any
    request: dict[str, Any] = field(repr=False)
    invoke: Callable[[Callable[[], Any]], Any]
    """Is given the task's function with its arguments, and returns or raises in its place."""
    has_begun: bool = False
    has_returned: bool = False
    error: BaseException | None = None
    """What the function has raised."""
    has_left_transaction: bool = False
    """Whether the function has ended with autocommit off or a transaction open, which nobody commits."""
    wrappers: tuple[Any, ...] = ()
    """The wrappers of the connection's statements before the function has added any."""
    retry: NextCall | None = None
    held: list[NextCall] = field(default_factory=list)

    @property
    def has_ended(self) -> bool:
        """Whether the function has returned or raised, so that Celery is making the further calls."""
        return self.has_returned or self.error is not None

    @property
    def holds_calls(self) -> bool:
        """Whether a call that is made now replaces or follows this one.

        The body of a chord is not held back, because the result backend would not ask for it again,
        unless it would be rolled back otherwise.
        """
        if self.has_left_transaction:
            return True
        if not self.has_returned:
            return is_resending()
        is_free = not database_for(outbox_alias()).is_in_transaction
        return is_free and not self.request.get("chord")

    def is_retried_by(self, name: str, message: Any) -> bool:
        """Return whether this task message is the first ``self.retry()`` of the running call."""
        details = message.headers if "id" in message.headers else message.body
        own = self.task.name, self.request["id"], (self.request.get("retries") or 0) + 1
        return self.retry is None and (name, details["id"], details.get("retries")) == own

    def hold(self, call: NextCall, *, is_retry: bool) -> None:
        """Keep a call until this one is settled."""
        if is_retry:
            self.retry = call
        else:
            self.held.append(call)

    def unguarded(self) -> AbstractContextManager[None]:
        """Return the block in which to store a call, even if the running function forbids queries."""
        if not self.has_begun or self.has_ended:
            return nullcontext()
        return only_wrappers(database_for(outbox_alias()), self.wrappers)

    def call(self, function: Callable[[], Any]) -> Any:
        """Call the task's function, and note how it ends."""
        __traceback_hide__ = True
        database = database_for(outbox_alias())
        self.has_begun, was_in_transaction = True, database.is_in_transaction
        self.wrappers = tuple(execute_wrappers(database.connection))
        try:
            returned = self.invoke(function)
        except BaseException as error:
            self.error = error
            raise
        finally:
            self.has_left_transaction = database.is_in_transaction and not was_in_transaction
        self.has_returned = True
        return returned


#: The stored call that this thread is running.
current_run: ContextVar[Run | None] = ContextVar("django_outbox_run", default=None)


def is_atomic(task: Any) -> bool:
    """Return whether the task has the option ``atomic=True``."""
    return getattr(task, "atomic", None) is True


def surround(task: Any) -> None:
    """Make every call of the task pass through this module. A tracer that exists already may skip it."""
    if not isinstance(task, _Surrounded):
        task.outbox_has_own_call = compat.has_own_call(task)
        rebase(task, _Surrounded, type(task))


class _Surrounded:
    app: Any
    name: str
    run: Any
    outbox_has_own_call: bool

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        __traceback_hide__ = True
        parent: Any = super()
        function, run = partial(parent.__call__, *args, **kwargs), current_run.get()
        if run is not None and run.task is self and not run.has_begun:
            # Like the tracer, skip Celery's own __call__, which would hide the request.
            own = function if self.outbox_has_own_call else partial(self.run, *args, **kwargs)
            return run.call(own)
        is_durable = on_use("brokers.celery.durable.matching.is_durable")
        if is_atomic(self) and is_durable(self.app, self.name):
            return in_transaction(database_for(outbox_alias()).atomic(), function)
        return function()


def in_transaction(transaction: Any, function: Callable[[], Any]) -> Any:
    """Return ``function()``, called in the transaction. ``Ignore`` commits, and so does ``self.replace()``."""
    __traceback_hide__ = True
    with transaction:
        try:
            return function()
        except Ignore as ending:
            ignored = ending
    raise ignored
