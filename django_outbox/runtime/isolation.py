"""Give each attempt its own context, so that nothing about one message sticks to the next.

Loggers, tracers and error trackers keep the current user and trace in context variables.
"""

from __future__ import annotations

import sys
from contextvars import Context, copy_context
from typing import Final

#: Django keeps these backends in context variables. Each is given by its module and its name there.
_BACKENDS: Final = (
    ("django.core.cache", "caches"),
    ("django.tasks", "task_backends"),
    ("django_tasks", "task_backends"),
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


def _create_backends() -> None:
    """Create Django's backends in the caller's context, or each attempt would connect to the cache again."""
    for module, name in _BACKENDS:
        backends = getattr(sys.modules.get(module), name, {})
        for alias in backends:
            try:
                backends[alias]
            except Exception:  # noqa: S112 - a handler that uses this backend gets the same error
                continue
