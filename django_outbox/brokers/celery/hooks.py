"""Keep a consumer task's hooks and result backend from deciding what happens to its message.

Celery treats any error around a task's body as the task's failure, and rejects the message. For a
consumer task, only ``ConsumerMixin`` may do that. So in a worker:

- An error before the mixin starts is passed to the mixin, which treats it like an error of the handler.
- An error after the mixin has decided is only logged, and so is any error of the result backend.
- The hooks get the handler's own exception. The task ends with a substitute, because Celery logs and
  stores that exception, whose text may contain personal data.

This module can be imported before Django has its settings.
"""

from __future__ import annotations

import contextvars
import copy
import inspect
from collections.abc import Callable
from functools import partial, wraps
from typing import Any, Final
from weakref import WeakValueDictionary

from billiard.einfo import ExceptionInfo
from celery import Task, states
from celery.app.task import Context
from celery.exceptions import Ignore, Reject

from django_outbox.brokers.celery.state import is_worker_or_beat
from django_outbox.exceptions import RetryMessage
from django_outbox.foundation.logs import Traceback, class_name
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.runtime.isolation import own_context, run_for_caller

logger = get_logger("django_outbox.consumers.celery")


ROLLED_BACK: Final = "the __call__() of its class has rolled the attempt back"

_LATER_HOOKS: Final = ("on_success", "on_retry", "on_failure", "after_return")
#: The methods with which Celery stores the end of a task. They also call error callbacks and chords.
_FINAL_WRITES: Final = frozenset({"mark_as_done", "mark_as_retry", "mark_as_failure"})

#: The attempts that have called their task, by its name and the ``id()`` of their ``Message``.
calling_attempts: Final[WeakValueDictionary[tuple[str, int], Any]] = WeakValueDictionary()


class HandlerSkipped(RetryMessage):
    """The task's class has returned without calling the handler, for example because a lock is taken."""

    def __init__(self) -> None:
        super().__init__(
            reason="the __call__() of its class has not called the handler. To drop an event, raise Ignore"
        )


def guard_hooks(cls: Any, mixin: Any) -> None:
    """Wrap the hooks and the result backend of a task class that inherits from ``mixin``."""
    for name in _LATER_HOOKS:
        _wrap(cls, name, Task, partial(_after_the_decision, name))
    _wrap(cls, "before_start", Task, _before_start)
    _wrap(cls, "__call__", mixin, partial(_own_call, mixin))
    backend = inspect.getattr_static(cls, "backend")
    if not isinstance(backend, _BackendAttribute):
        cls.backend = _BackendAttribute(backend)


def error_before_start(request: Any) -> Exception | None:
    """Return the error that the task's own class raised before the mixin started, or None."""
    return getattr(request, "outbox_error_before_start", None)


def ending_of(request: Any) -> str | Exception | None:
    """Return the result or exception with which the mixin has ended a delivery, or None until then."""
    return getattr(request, "outbox_ending", None)


def in_context_of[T](request: Any, call: Callable[[], T]) -> T:
    """Return ``call()``, in the context that the handler and the hooks of one task message share."""
    if request.called_directly:  # All threads share that request.
        return run_for_caller(own_context(), call)
    if not hasattr(request, "outbox_context"):
        request.outbox_context = own_context()
    context: contextvars.Context | None = request.outbox_context
    if context is None:  # The caller is already in it.
        return call()
    request.outbox_context = None
    try:
        return run_for_caller(context, call) if request.is_eager else context.run(call)
    finally:
        request.outbox_context = context


def _is_in_worker(task: Any) -> bool:
    # After a hard time limit, the worker's main process calls hooks without a current request.
    request = task.request
    if getattr(request, "outbox_is_event", False):
        return False  # An EventAttempt calls the hooks itself, and not Celery.
    return not request.is_eager and (not request.called_directly or is_worker_or_beat())


def _bound(attribute: Any, task: Any) -> Any:
    return attribute.__get__(task, type(task)) if hasattr(attribute, "__get__") else attribute


def _wrap(cls: Any, name: str, stock: Any, guard: Callable[..., Any]) -> None:
    """Pass the worker's calls of a method through ``guard``, unless it is the method of ``stock``."""
    method = inspect.getattr_static(cls, name)
    if method is inspect.getattr_static(stock, name) or hasattr(method, "outbox_guard"):
        return

    def guarded(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        own = _bound(method, self)
        if _is_in_worker(self):
            own = partial(guard, self, own)
        if self.request.called_directly or getattr(self.request, "outbox_is_event", False):
            return own(*args, **kwargs)
        return in_context_of(self.request, partial(own, *args, **kwargs))

    vars(guarded)["outbox_guard"] = guard
    setattr(cls, name, guarded)


def _before_start(task: Any, hook: Any, /, *args: Any, **kwargs: Any) -> None:
    try:
        hook(*args, **kwargs)
    except Ignore:
        raise
    except Exception as error:
        task.request.outbox_error_before_start = error


def _own_call(mixin: Any, task: Any, call: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Run a ``__call__`` that overrides the mixin's, and end the task as the mixin has decided.

    An error that precedes the mixin, or that rolls its work back, is passed to the mixin. Skipping the
    handler is such an error.
    """
    request = task.request
    if request.called_directly:
        return call(*args, **kwargs)
    intercept_run(task)
    result, error = None, None
    try:
        result = call(*args, **kwargs)
    except Exception as raised:
        error = raised
    if ending_of(request) is None and hasattr(request, "outbox_uncommitted"):
        error = _confirm_commit(request, error)
    ending = ending_of(request)
    if ending is None:
        if error is None and hasattr(request, "outbox_has_run"):
            return result  # The class has called run() itself.
        request.outbox_error_before_start = error or error_before_start(request) or HandlerSkipped()
        return mixin.__call__(task, *args, **kwargs)
    if error is not None and error is not ending:
        log_error(task, "its __call__()", error)
    if isinstance(ending, Exception):
        raise ending from None
    return result if error is None else ending


def intercept_run(task: Any) -> None:
    """Wrap ``task.run``, so that calling it during an attempt begins the attempt's transaction.

    A base class cannot do that, because many ``__call__`` methods call ``run`` and not ``super()``.
    """
    original = task.run
    if getattr(original, "is_intercepted", None) is True:
        return

    @wraps(original)
    def intercepted(*args: Any, **kwargs: Any) -> Any:
        __traceback_hide__ = True
        attempt = getattr(task.request, "outbox_attempt", None)
        if attempt is not None and not attempt.is_in_handler:
            return attempt.handle(*args, **kwargs)
        result = original(*args, **kwargs)
        # The class has gone around the mixin, or to another thread. A retry would repeat the handler.
        if not task.request.called_directly:
            task.request.outbox_has_run = True
        elif args and (caller := calling_attempts.get((task.name, id(args[0])))):
            caller.has_run_elsewhere = True
        return result

    vars(intercepted)["is_intercepted"] = True
    task.run = intercepted


def _confirm_commit(request: Any, error: Exception | None) -> Exception | None:
    """Make the mixin's result final if the class's transaction has committed. Return the class's error."""
    try:
        if not request.outbox_is_recorded():
            return error or RetryMessage(reason=ROLLED_BACK)
    except Exception as failure:  # The next attempt finds the message in the inbox, if it is there.
        return error or failure
    request.outbox_ending = request.outbox_uncommitted
    return error


def _after_the_decision(name: str, task: Any, hook: Any, /, *args: Any, **kwargs: Any) -> None:
    error = getattr(task.request, "outbox_error", None)
    if error is not None and name != "on_success" and not kwargs:
        at = int(name == "after_return")  # Its first argument is the status.
        args = (*args[:at], error, *args[at + 1 : -1], exception_info(error))
    call_hook(task, name, partial(hook, *args, **kwargs))


def call_hook(task: Any, name: str, call: Callable[[], object]) -> None:
    """Make the call of a hook that follows the decision about a message, and only log its error."""
    try:
        call()
    except Exception as error:
        log_error(task, f"its hook {name}()", error)


def reason_of(reject: Reject) -> str:
    """Return the reason of a ``Reject``, without the text of an exception that it wraps."""
    reason = reject.args[0]
    return class_name(reason) if isinstance(reason, BaseException) else str(reason)


def exception_info(error: BaseException) -> Any:
    """Return the ``einfo`` argument of a hook for this exception."""
    if error.__traceback__ is None:
        try:
            raise error
        except BaseException:  # ExceptionInfo needs a traceback.
            return ExceptionInfo()
    details: Any = (type(error), error, error.__traceback__)
    return ExceptionInfo(details)


def log_error(task: Any, part: str, error: Exception) -> None:
    """Log, without its text, an error that does not change what happens to the message."""
    logger.error(
        "%s: %s raised %s. This does not change what happens to the message.\n%s",
        task.name,
        part,
        class_name(error),
        Traceback(error),
        extra={"event": "task_hook_failed", "consumer": task.name, "error": class_name(error)},
    )


def _without_arguments(value: Any) -> Any:
    # Error callbacks get the same request, and may need its arguments. An event has no callbacks.
    if not isinstance(value, Context) or value.errbacks:
        return value
    request = copy.copy(value)
    request.args, request.kwargs = (), {}
    return request


class _BackendAttribute:
    """Replaces ``Task.backend``, so that a worker gets an ``_OptionalResults``."""

    def __init__(self, original: Any) -> None:
        self._original = original

    def __get__(self, task: Any, owner: Any = None) -> Any:
        if task is None:
            return self
        backend = _bound(self._original, task)
        return _OptionalResults(task, backend) if _is_in_worker(task) else backend


class _OptionalResults:
    """A proxy for a result backend, which logs the errors of Celery's writes instead of raising them."""

    def __init__(self, task: Any, backend: Any) -> None:
        self._task, self._backend = task, backend

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._backend, name)
        if name in _FINAL_WRITES:
            return partial(self._write, self._without_payload, found)
        return partial(self._without_payload, found) if name == "mark_as_revoked" else found

    def __reduce__(self) -> Any:
        return self._backend.__reduce__()  # A pickled AsyncResult contains its backend.

    def store_result(self, task_id: str, result: Any, state: str, *args: Any, **kwargs: Any) -> Any:
        """Store a state. An error is raised only for the states that the handler itself reports."""
        write = partial(self._without_payload, self._backend.store_result)
        store = partial(write, task_id, result, state, *args, **kwargs)
        return self._write(store) if state == states.STARTED else store()

    def _without_payload(self, write: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call ``write`` with a request that has no arguments, if ``result_extended`` would store them."""
        if self._task.app.conf.result_extended:
            args = tuple(map(_without_arguments, args))
            kwargs = {name: _without_arguments(value) for name, value in kwargs.items()}
        return write(*args, **kwargs)

    def _write(self, write: Callable[..., Any], /, *args: Any, **kwargs: Any) -> None:
        try:
            write(*args, **kwargs)
        except Exception as error:
            log_error(self._task, "the result backend", error)
