"""Send Sentry an event for the last attempt of a task or consumer, and for a relay's dead message.

The event is built here, because the SDK would add local variables and the exception's text. See
https://develop.sentry.dev/sdk/data-model/event-payloads/exception/
"""

from __future__ import annotations

import linecache
import threading
import traceback
from collections import deque
from contextlib import suppress
from contextvars import Context, copy_context
from functools import cache
from pathlib import PurePath
from types import FrameType
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID

import sentry_sdk
from sentry_sdk.scope import add_global_event_processor

from django_outbox.causes import Cause
from django_outbox.foundation.logs import from_project_code
from django_outbox.foundation.logs.error_details import error_message
from django_outbox.messages import Message

if TYPE_CHECKING:
    from django_outbox.consumers.policy import Failed

#: The attribute that is set on an exception which Sentry has seen.
_CAPTURED: Final = "_django_outbox_captured"
#: The maximum number of chained exceptions in an event, and of source lines around a frame's line.
_MAX_EXCEPTIONS, _CONTEXT = 10, 5
#: Without this, the SDK adds the stack of an event that has no exception, with its local variables.
_NO_STACK: Final[Any] = {"threads": {"values": []}}
#: The maximum number of exceptions that a thread keeps until their outcome is decided.
_MAX_UNDECIDED: Final = 1000


class _Undecided(threading.local):
    def __init__(self) -> None:
        self.errors: dict[int, tuple[Failed, BaseException, Context | None]] = {}
        """The exceptions by the id of their report, which all copies of a ``Failed`` share.

        The ``Failed`` is kept too, so that this id is not used again.
        """
        self.scopes: dict[int, Context] = {}
        """The scopes in which the latest exception was raised, by the id of that exception."""


_undecided = _Undecided()
#: The messages whose handlers have just failed for good. With the local publisher, the relay says so too.
_reported: Final[deque[UUID]] = deque(maxlen=_MAX_UNDECIDED)


@cache
def notice_captures() -> None:
    """Mark the exception of every Sentry event as captured, from now on."""
    add_global_event_processor(_note_captured)


def _note_captured(event: Any, hint: Any) -> Any:
    with suppress(LookupError, TypeError):
        vars(hint["exc_info"][1])[_CAPTURED] = True
    return event


def note_scope(error: BaseException) -> None:
    """Remember the handler's scope, which has its trace, its tags and its breadcrumbs."""
    with sentry_sdk.new_scope():  # The fork keeps the span after it has ended.
        _undecided.scopes = {id(error): copy_context()}


def keep(error: BaseException, failed: Failed, **kwargs: Any) -> None:
    """Keep a handler's exception until it is known whether a retry follows."""
    if sentry_sdk.is_initialized() and failed.report and failed.cause is not Cause.STOPPED:
        errors = _undecided.errors
        errors[id(failed.report)] = failed, error, _undecided.scopes.pop(id(error), None)
        if len(errors) > _MAX_UNDECIDED:
            del errors[next(iter(errors))]


def send(consumer: str, message: Message, failed: Failed, *, is_last: bool) -> None:
    """Send the kept exception if its attempt was the last, unless the project has captured it.

    An attempt that ended with its process has no exception, and gets an event without a stack.
    """
    __traceback_hide__ = True
    _, error, scopes = _undecided.errors.pop(id(failed.report), (None, None, None))
    if is_last and error is not None:
        _reported.append(message.id)
    is_crash = error is None and failed.cause in (Cause.CRASHED, Cause.TIMED_OUT)
    if not is_last or (vars(error).get(_CAPTURED) if error is not None else not is_crash):
        return
    from django_outbox.consumers.history.recorder import task_in  # It needs the models.

    task = task_in(message)
    tags = {"consumer": consumer, "task": task, "topic": message.topic, "cause": failed.cause.value}
    event: Any = {
        "level": "error",
        "transaction": task or consumer,
        "tags": {f"outbox.{name}": value for name, value in tags.items() if value},
        "contexts": {"outbox": {"message_id": str(message.id), "attempt": message.attempt}},
    }
    if error is None:
        event["message"] = f"The last attempt of {task or consumer} failed: {failed.reason}"
        sentry_sdk.capture_event(event | _NO_STACK)
        return
    event["exception"] = {"values": [_described(each) for each in reversed(_chain(error))]}
    # ignore_errors and before_send need the exception. Its traceback would lead to the variables.
    hint = {"exc_info": (type(error), error, None)}
    (scopes or copy_context()).run(sentry_sdk.capture_event, event, hint=hint)


def send_dead(message: Message, reason: str, **kwargs: Any) -> None:
    """Send an event for a message or mail that a relay has given up. This receives ``message_dead``."""
    if message.id not in _reported:
        event: Any = {
            "level": "error",
            "message": f"A {message.topic!r} message is dead: {reason}",
            "fingerprint": ["django_outbox", "message_dead", message.topic],
            "tags": {"outbox.topic": message.topic},
            "contexts": {"outbox": {"message_id": str(message.id)}},
        }
        sentry_sdk.capture_event(event | _NO_STACK)


def _chain(error: BaseException | None) -> list[BaseException]:
    """Return the exception, followed by those that have led to it."""
    chain: list[BaseException] = []
    while error is not None and len(chain) < _MAX_EXCEPTIONS:
        chain.append(error)
        error = error.__cause__ if error.__suppress_context__ else error.__context__
    return chain


def _described(error: BaseException) -> dict[str, Any]:
    kind, stack = type(error), from_project_code(error.__traceback__)
    return {
        "type": kind.__qualname__,
        "module": None if kind.__module__ == "builtins" else kind.__module__,
        "value": error_message(error),
        "mechanism": {"type": "django_outbox", "handled": False},
        "stacktrace": {"frames": [_frame(*each) for each in traceback.walk_tb(stack)]},
    }


def _frame(frame: FrameType, number: int | None) -> dict[str, Any]:
    path, module = frame.f_code.co_filename, str(frame.f_globals.get("__name__", ""))
    lines = [each.rstrip("\n") for each in linecache.getlines(path)]
    at = (number or 1) - 1
    depth = module.count(".") + 1 + path.endswith("__init__.py")
    return {
        "filename": "/".join(PurePath(path).parts[-depth:]),
        "abs_path": path,
        "module": module,
        "function": frame.f_code.co_name,
        "lineno": number,
        "pre_context": lines[max(at - _CONTEXT, 0) : at],
        "context_line": "".join(lines[at : at + 1]),
        "post_context": lines[at + 1 : at + 1 + _CONTEXT],
    }
