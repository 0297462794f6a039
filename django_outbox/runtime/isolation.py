"""Give each attempt its own context, so that nothing about one message sticks to the next.

Loggers, tracers and error trackers keep the current user and trace in context variables.
Only code that calls a handler directly, as a view does, gets what that handler has set.

The context is copied as a whole, because restoring known variables would miss those of other packages.
The cost is that a client in a context variable is created again for each attempt.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context, ContextVar, copy_context
from typing import Any, Final

#: Django keeps these backends in context variables. Each is given by its module and its name there.
_BACKENDS: Final = (
    ("django.core.cache", "caches"),
    ("django.tasks", "task_backends"),
    ("django_tasks", "task_backends"),
)
#: If a handler is called directly, the values that it has set.
_for_caller: Final[ContextVar[dict[ContextVar[Any], object] | None]] = ContextVar(
    "django_outbox_for_caller", default=None
)


def own_context() -> Context:
    """Return a copy of the caller's context variables, in which to make one attempt."""
    _create_backends()
    # Sentry changes its scopes in place, so a copy would share them. That must not depend on our app.
    sentry = sys.modules.get("sentry_sdk")
    if sentry and hasattr(sentry, "isolation_scope") and sentry.is_initialized():
        with sentry.isolation_scope():
            return copy_context()
    return copy_context()


def run_for_caller[T](context: Context, call: Callable[[], T]) -> T:
    """Return ``context.run(call)``, and give the caller the values that were set in ``handlers_part()``.

    django-reversion, for example, passes saved objects to the surrounding revision in that way. The
    context is still needed, because observers do not restore what they set.
    """
    changes: dict[ContextVar[Any], object] = {}
    context.run(_for_caller.set, changes)
    try:
        return context.run(call)
    finally:
        for variable, value in changes.items():
            variable.set(value)


@contextmanager
def handlers_part() -> Iterator[None]:
    """Mark the block whose changes to context variables ``run_for_caller()`` passes on."""
    changes = _for_caller.get()
    if changes is None:
        yield
        return
    token = _for_caller.set(None)  # The handler may run a worker.
    before = copy_context()
    try:
        yield
    finally:
        for variable, value in copy_context().items():
            if variable not in before or before[variable] is not value:
                changes[variable] = value
        _for_caller.reset(token)


def _create_backends() -> None:
    """Create Django's backends in the caller's context, or each attempt would connect to the cache again."""
    for module, name in _BACKENDS:
        backends = getattr(sys.modules.get(module), name, {})
        for alias in backends:
            try:
                backends[alias]
            except Exception:  # noqa: S112 - a handler that uses this backend gets the same error
                continue
