"""Turn the ``lock`` of a task into the aggregate of its message.

The database transport handles the deliveries of one aggregate one at a time, so a lock needs no
state of its own.

The hash's secret cannot be rotated by also looking up older hashes, because such a search would
miss tasks that are not committed yet.

A semaphore would need an expiry time. If that is too short, tasks overlap, and if it is too long, a
killed worker keeps the lock. The cost of an aggregate is that a retry keeps the lock, and that a
lock admits only one task.

The secret is ``LOCK_SECRET``, because with ``SECRET_KEY`` or a keyring, tasks from before and after
a rotation would overlap. A secret in the database would have to be encrypted, and read for each
call.
"""

from __future__ import annotations

import hmac
import inspect
import re
from annotationlib import Format
from collections.abc import Callable
from string import Formatter
from typing import Any, Final

from django_outbox.conf import outbox_settings
from django_outbox.django_tasks.conf import LOCK_SECRET
from django_outbox.exceptions import ImproperlyConfiguredOutbox, InvalidKey

#: A name, which can have the task's parameters in braces, or a function that returns a name.
type Lock = str | Callable[..., str | int | None]

#: The aggregate type of a task with a lock. It is stored, so it must not change.
AGGREGATE_TYPE: Final = "django-task-lock"
#: The database transport, and the publisher that replaces it in tests.
PUBLISHERS_WITH_LOCKS: Final = (
    "django_outbox.publishers.database.DatabasePublisher",
    "django_outbox.publishers.locmem.LocMemPublisher",
)


def check_lock(lock: object, function: Callable[..., Any] | None = None) -> None:
    """Raise ``ValueError`` if the lock is invalid, or names a parameter that ``function`` lacks."""
    if lock is None or (callable(lock) and not inspect.iscoroutinefunction(lock)):
        return
    if not isinstance(lock, str) or not lock.strip():
        raise ValueError(
            "lock must be a name such as 'import' or 'account:{account_id}', or a function that"
            f" returns one, but it is {lock!r}."
        )
    for name in _parameters_in(lock):
        if function is None:
            continue
        if name not in inspect.signature(function, annotation_format=Format.FORWARDREF).parameters:
            raise ValueError(
                f"lock={lock!r} uses {{{name}}}, which is not a parameter of the task. Put the name"
                " of a parameter between the braces."
            )


def _parameters_in(template: str) -> list[str]:
    try:
        fields = [field for _, field, _, _ in Formatter().parse(template) if field is not None]
    except ValueError:
        raise ValueError(f"lock={template!r} has unmatched braces. Double a literal one.") from None
    return [re.split(r"[.\[]", field)[0] for field in fields]


def lock_aggregate(
    lock: Lock, task: Any, backend: Any, topic: str, args: Any, kwargs: Any
) -> tuple[str, str] | None:
    """Return the aggregate for one call of a task, or None if the lock's function returns None.

    :raises ImproperlyConfiguredOutbox: The transport cannot keep the lock, or it needs a secret.
    :raises InvalidKey: The name cannot be built from these arguments.
    """
    __traceback_hide__ = True
    _require_database_transport(task.module_path, topic)
    secret = backend.options.get(LOCK_SECRET) or ""
    if backend.seal and not secret and (callable(lock) or _parameters_in(lock)):
        raise ImproperlyConfiguredOutbox(
            f"The lock of the task {task.module_path} depends on encrypted arguments, which its hash"
            f" could reveal. Set TASKS[{backend.alias!r}]['OPTIONS'][{LOCK_SECRET!r}] to a random"
            " string of at least 32 characters."
        )
    name = lock(*args, **kwargs) if callable(lock) else _filled(lock, task, topic, args, kwargs)
    if name is None:
        return None
    if isinstance(name, bool) or not isinstance(name, str | int):
        reason = (
            f"its function must return a string, an integer or None, not {type(name).__name__}."
        )
        raise InvalidKey(topic, "lock", reason)
    digest = hmac.digest(secret.encode(), str(name).encode(errors="surrogatepass"), "sha256")
    return AGGREGATE_TYPE, digest[:16].hex()


def _filled(template: str, task: Any, topic: str, args: Any, kwargs: Any) -> str:
    __traceback_hide__ = True
    context = [None] if getattr(task, "takes_context", False) else []
    try:
        signature = inspect.signature(task.func, annotation_format=Format.FORWARDREF)
        bound = signature.bind(*context, *args, **kwargs)
        bound.apply_defaults()
        return template.format_map(bound.arguments)
    except (AttributeError, LookupError, TypeError, ValueError) as error:
        reason = (
            f"{template!r} cannot be filled in ({type(error).__name__}). Check that the arguments"
            " match the task's parameters."
        )
        raise InvalidKey(topic, "lock", reason) from None


def _require_database_transport(path: str, topic: str) -> None:
    settings = outbox_settings()
    route = settings.routes.route_for(topic)
    if route is None:
        return
    for alias in route.publishers:
        if settings.publishers[alias].backend not in PUBLISHERS_WITH_LOCKS:
            raise ImproperlyConfiguredOutbox(
                f"The task {path} has a lock, which the publisher {alias!r} cannot keep. In"
                f" OUTBOX['ROUTES'], route {topic!r} only to a DatabasePublisher, or remove the lock."
            )
