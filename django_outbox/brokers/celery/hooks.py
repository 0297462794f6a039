"""Call the ``run`` method and the hooks of a consumer task.

This module can be imported before Django has its settings.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any, Final
from weakref import WeakValueDictionary

from billiard.einfo import ExceptionInfo
from celery.exceptions import Reject

from django_outbox.exceptions import RetryMessage
from django_outbox.foundation.logs import Traceback, class_name
from django_outbox.foundation.logs.safety import get_logger

logger = get_logger("django_outbox.consumers.celery")


ROLLED_BACK: Final = "the __call__() of its class has rolled the attempt back"


#: The attempts that have called their task, by its name and the ``id()`` of their ``Message``.
calling_attempts: Final[WeakValueDictionary[tuple[str, int], Any]] = WeakValueDictionary()


class HandlerSkipped(RetryMessage):
    """The task's class has returned without calling the handler, for example because a lock is taken."""

    def __init__(self) -> None:
        super().__init__(
            reason="the __call__() of its class has not called the handler. To drop an event, raise Ignore"
        )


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
        # The class has gone to another thread. A retry would repeat the handler.
        if args and (caller := calling_attempts.get((task.name, id(args[0])))):
            caller.has_run_elsewhere = True
        return result

    vars(intercepted)["is_intercepted"] = True
    task.run = intercepted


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
