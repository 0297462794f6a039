"""What happens inside Celery's tracer while it runs one stored call.

The tracer calls the task, sends the calls that follow it, and stores its result, all in one function.
A ``Run`` notes how far it has got. ``surround()`` shows it the task's function, ``follow_backend()`` shows
it the result, and ``sending()`` shows it each further call.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from celery.exceptions import Ignore, Retry

from django_outbox.brokers.celery.state import is_resending
from django_outbox.consumers.hooks import hooks
from django_outbox.databases import database_for, outbox_alias, set_to
from django_outbox.databases.compat import execute_wrappers
from django_outbox.databases.joining import Joinable
from django_outbox.durable import compat
from django_outbox.durable.calls.task_classes import rebase

if TYPE_CHECKING:
    from django_outbox.databases.outboxes import OutboxTable
    from django_outbox.durable.calls.storing import Captured, NewCall


def _is_durable(app: Any, name: str) -> bool:
    from django_outbox.durable.matching import is_durable  # It imports the models.

    return is_durable(app, name)


def _is_stored(app: Any, name: str) -> bool:
    from django_outbox.durable.matching import is_stored  # It imports the models.

    return is_stored(app, name)


class NextCall(NamedTuple):
    """A retry or a next step, which is stored together with the outcome of the call that made it."""

    call: Captured
    new: NewCall


class Unfinished(BaseException):
    """Ends the tracer before it reports the failure of a call that will run again."""


@dataclass(slots=True, eq=False)
class Run:
    """What has happened while the tracer runs one stored call."""

    task: Any
    request: dict[str, Any] = field(repr=False)
    invoke: Callable[[Run, Callable[[], Any]], Any]
    """Is given the task's function with its arguments, and returns or raises in its place."""
    runs_again: Callable[[Run], bool]
    earlier_steps: list[str]
    """The tasks of the next steps that an earlier run has started, and that this one has yet to skip."""
    outbox: OutboxTable
    """Where the held calls will be stored."""
    revoked_steps: set[str] = field(default_factory=set)
    """The ids of the later steps that the application has withdrawn."""
    has_earlier_result: bool = False
    """Whether ``returned`` is from the result backend. The run that stored it has sent the steps that are not stored."""
    has_begun: bool = False
    has_returned: bool = False
    returned: Any = field(default=None, repr=False)
    error: BaseException | None = None
    """What the function or ``before_start()`` has raised."""
    fault: BaseException | None = None
    """The first error of Celery's own work."""
    has_used_up_retries: bool = False
    has_successor: bool = False
    """Whether the function has made another call in place of this one."""
    has_left_transaction: bool = False
    """Whether the function has ended with autocommit off or a transaction open, which nobody commits."""
    wrappers: tuple[Any, ...] = ()
    """The wrappers of the connection's statements before the function has added any."""
    retry: NextCall | None = None
    held: list[NextCall] = field(default_factory=list)
    steps: list[str] = field(default_factory=list)
    """The tasks of the next steps that start whatever the outcome is."""
    owed: set[str] = field(init=False)
    """Which of the chain, the callbacks and the chord have not got the return value yet."""

    def __post_init__(self) -> None:
        self.owed = {each for each in ("chain", "callbacks", "chord") if self.request.get(each)}

    @property
    def has_ended(self) -> bool:
        """Whether the function has returned or raised, so that Celery is making the further calls."""
        return self.has_returned or self.error is not None

    @property
    def is_making_steps(self) -> bool:
        """Whether Celery is now sending the chain's next step or the callbacks."""
        return self.has_returned and self.fault is None and bool(self.owed - {"chord"})

    @property
    def holds_calls(self) -> bool:
        """Whether a call that is made now replaces this one, or is its next step.

        A hook's calls are stored at once, like the function's. So is the body of a chord, because the
        result backend would not ask for it again. They are held only if they would be rolled back otherwise.
        """
        if self.has_left_transaction:
            return True
        if not self.has_returned:
            return is_resending()
        return self.is_making_steps and not database_for(outbox_alias()).is_in_transaction

    def is_retried_by(self, name: str, message: Any) -> bool:
        """Return whether this task message is the first ``self.retry()`` of the running call."""
        details = _details_of(message)
        own = self.task.name, self.request["id"], (self.request.get("retries") or 0) + 1
        return self.retry is None and (name, details["id"], details.get("retries")) == own

    def hold(self, call: NextCall, *, is_retry: bool) -> None:
        """Keep a call until this one is settled."""
        if is_retry:
            self.retry = call
        else:
            self.held.append(call)

    def take_calls(self) -> list[NextCall]:
        """Return the calls that were held back. A retry that did not end the task is an ordinary call."""
        calls = [*filter(None, [self.retry]), *self.held]
        self.retry, self.held = None, []
        return calls

    @contextmanager
    def unguarded(self) -> Iterator[None]:
        """Let the block store a call, even if the function's ``execute_wrapper()`` forbids queries."""
        wrappers, skipped = execute_wrappers(database_for(outbox_alias()).connection), []
        is_running = self.has_begun and not self.has_ended
        while is_running and wrappers and wrappers[-1] not in self.wrappers:
            skipped.append(wrappers.pop())
        try:
            yield
        finally:
            wrappers.extend(reversed(skipped))

    @contextmanager
    def tracing(self) -> Iterator[None]:
        """Make this the thread's run during the block."""
        thread = threading.get_ident()
        outer, _by_thread[thread] = _by_thread.get(thread), self
        try:
            with set_to(current_run, self):
                yield
        finally:
            del _by_thread[thread]
            if outer:
                _by_thread[thread] = outer

    def call(self, function: Callable[[], Any]) -> Any:
        """Call the task's function, and note how it ends."""
        __traceback_hide__ = True
        database = database_for(outbox_alias())
        self.has_begun, was_in_transaction = True, database.is_in_transaction
        self.wrappers = tuple(execute_wrappers(database.connection))
        try:
            self.returned = self.invoke(self, function)
        except BaseException as error:
            self.error = error
            if not isinstance(error, Ignore | Retry):
                self.held.clear()  # They may be half of a replacement.
            raise
        finally:
            self.has_left_transaction = database.is_in_transaction and not was_in_transaction
        self.has_returned = True
        return self.returned

    def note_fault(self, error: BaseException) -> None:
        """Note an error of Celery's own work. Of steps that were partly made, the held ones are dropped."""
        if self.is_making_steps:
            self.held.clear()
        self.fault = self.fault or error


#: The stored call that this thread is running.
current_run: ContextVar[Run | None] = ContextVar("django_outbox_run", default=None)
#: The same by thread. A copy of the context can outlive its run, as that of an ``asyncio.Runner`` does.
_by_thread: Final[dict[int, Run]] = {}


def sending(name: str, message: Any, send: Callable[[], Any]) -> Any:
    """Return ``send()``, which sends or stores a task message, and tell the thread's run of it."""
    __traceback_hide__ = True
    run = _by_thread.get(threading.get_ident())
    with set_to(current_run, run):
        if run is None:
            return send()
        sent, held = None, len(run.held)
        if run.is_making_steps and name in run.earlier_steps:
            run.earlier_steps.remove(name)
        elif not (run.is_making_steps and run.has_earlier_result) or _is_stored(run.task.app, name):
            sent = send()
    if run.is_making_steps and len(run.held) == held:
        run.steps.append(name)
    has_same_id = _details_of(message)["id"] == run.request["id"] and not is_atomic(run.task)
    run.has_successor |= not run.has_ended and (is_resending() or has_same_id)
    return sent


def _details_of(message: Any) -> Any:
    return message.headers if "id" in message.headers else message.body


def follow_backend(backend: Any) -> None:
    """Make a result backend tell the thread's run when the tracer stores its result or its failure."""
    if getattr(backend.mark_as_done, "func", None) is not _mark_as_done:
        backend.mark_as_done = partial(_mark_as_done, backend.mark_as_done)
        backend.mark_as_failure = partial(_mark_as_failure, backend.mark_as_failure)


def _outside_function(task_id: str) -> Run | None:
    run = _by_thread.get(threading.get_ident())
    is_own = run and run.request["id"] == task_id and (run.has_ended or not run.has_begun)
    return run if is_own else None


def _mark_as_done(method: Callable[..., Any], task_id: str, *args: Any, **kwargs: Any) -> Any:
    __traceback_hide__ = True
    if run := _outside_function(task_id):
        run.steps += [each.call.task for each in run.held] if run.is_making_steps else []
        run.owed &= {"chord"}
    stored = method(task_id, *args, **kwargs)
    if run:
        run.owed.clear()
    return stored


def _mark_as_failure(
    method: Callable[..., Any],
    task_id: str,
    exc: Any,
    traceback: Any = None,
    *args: Any,
    **kwargs: Any,
) -> Any:
    __traceback_hide__ = True
    store = partial(method, task_id, exc, traceback, *args, **kwargs)
    if not (run := _outside_function(task_id)):
        return store()
    is_first, request = run.fault is None, kwargs.get("request")
    run.note_fault(exc)
    if run.runs_again(run):
        raise Unfinished
    if not (request and request.errbacks and kwargs.get("call_errbacks")):
        return store()
    try:
        return store(call_errbacks=False)
    finally:  # Celery would skip them if the backend is down. It then reports that error too.
        if is_first:
            compat.call_errbacks(run.task.backend, request, exc, traceback)


def is_atomic(task: Any) -> bool:
    """Return whether the task has the option ``atomic=True``."""
    return getattr(task, "atomic", None) is True


def surround(task: Any) -> None:
    """Make every call of the task pass through this module. A tracer that exists already may skip it."""
    if not isinstance(task, _Surrounded):
        task.outbox_has_own_call = compat.has_own_call(task)
        rebase(task, _Surrounded, type(task))


def _run_of(task: Any) -> Run | None:
    run = _by_thread.get(threading.get_ident())
    return run if run and run.task is task else None


class _Surrounded:
    app: Any
    name: str
    run: Any
    outbox_has_own_call: bool

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        __traceback_hide__ = True
        parent: Any = super()
        function, run = partial(parent.__call__, *args, **kwargs), _run_of(self)
        if run is not None and not run.has_begun:
            # Like the tracer, skip Celery's own __call__, which would hide the request.
            own = function if self.outbox_has_own_call else partial(self.run, *args, **kwargs)
            return run.call(own)
        if is_atomic(self) and _is_durable(self.app, self.name):
            return in_transaction(_atomic(), partial(ending_with_retry, self, function))
        return function()

    def before_start(self, *args: Any, **kwargs: Any) -> Any:
        __traceback_hide__ = True
        parent: Any = super()
        try:
            return parent.before_start(*args, **kwargs)
        except Exception as error:
            if (run := _run_of(self)) and not run.has_begun:
                run.error = error
            raise

    def retry(self, *args: Any, **kwargs: Any) -> Any:
        __traceback_hide__ = True
        parent: Any = super()
        try:
            retry = parent.retry(*args, **kwargs)
        except Retry as raised:
            _note_retry(self, raised)
            raise
        except Exception:
            if run := _run_of(self):
                run.has_used_up_retries = True
            raise
        _note_retry(self, retry)
        return retry


#: The atomic task whose function is running, and the retries that it has asked for.
_retries: ContextVar[tuple[Any, list[Retry]] | None] = ContextVar(
    "django_outbox_retries", default=None
)


def _note_retry(task: Any, retry: object) -> None:
    running = _retries.get()
    if running is not None and running[0] is task and isinstance(retry, Retry):
        running[1].append(retry)


def ending_with_retry(task: Any, function: Callable[[], Any]) -> Any:
    """Return ``function()``, but raise ``Retry`` if it has called ``task.retry()`` and has not raised that.

    An atomic task would otherwise commit its changes, and repeat them in the retry.
    """
    __traceback_hide__ = True
    retries: list[Retry] = []
    try:
        with set_to(_retries, (task, retries)):
            returned = function()
        if retries:
            raise retries[0]
    except Ignore:
        if retries:
            raise retries[0] from None
        raise
    finally:
        retries.clear()  # Their tracebacks refer to this frame.
    return returned


@contextmanager
def _atomic() -> Iterator[None]:
    database = database_for(outbox_alias())
    with database.atomic(), Joinable(database), hooks.storing_calls(database):
        yield


def in_transaction(transaction: Any, function: Callable[[], Any]) -> Any:
    """Return ``function()``, called in the transaction. ``Ignore`` commits, and so does ``self.replace()``."""
    __traceback_hide__ = True
    with transaction:
        try:
            return function()
        except Ignore as ending:
            ignored = ending
    raise ignored
