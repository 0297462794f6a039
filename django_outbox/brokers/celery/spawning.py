"""Give a process that a worker spawns what a forked one inherits.

Celery would give it a copy of the app, which has the settings but nothing else that the app's module has
set up. So the process imports the app instead. This module can be imported before Django has its settings.

The process is not set up in Celery's signal ``worker_process_init``. Celery would only log an error
there, and then run tasks without their guarantees.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from celery.app.utils import find_app
from kombu.utils.imports import symbol_by_name

from django_outbox.brokers.celery.state import uses_outbox

#: The arguments of each function, by its path. Its module may need Django, so it cannot be pickled itself.
inherited: Final[dict[str, tuple[Any, ...]]] = {}


def inherit(function: Callable[..., object], *arguments: Any) -> None:
    """Call a module's function now, and again in each spawned process. The arguments may be sockets."""
    inherited[f"{function.__module__}:{function.__name__}"] = arguments
    function(*arguments)


def load_app(path: str, settings: dict[str, Any], calls: dict[str, tuple[Any, ...]]) -> Any:
    """Return the worker's app in a spawned process. After an error, the process ends and runs no task."""
    app: Any = find_app(path)
    app.conf.update(settings)
    app.set_current()
    app.loader.init_worker()
    for function, arguments in calls.items():
        symbol_by_name(function)(*arguments)
    return app


def copy_app(create: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
    """Return Celery's copy of an app that cannot be imported, with the outbox's task methods."""
    app = create(*arguments)
    if uses_outbox(app):
        from django_outbox.durable.calls.app import intercept_sending

        intercept_sending(app)
    return app
