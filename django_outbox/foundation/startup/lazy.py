"""Refer to a function without importing its module before it is used.

See docs/decisions/start-up.md for what start-up may import.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from functools import cache
from importlib import import_module
from types import ModuleType
from typing import Any, Final

from django.apps import apps

#: The seconds that a thread waits for its turn. Python cannot detect a deadlock that includes our lock.
_LONGEST_WAIT: Final = 10
_turn = threading.RLock()


@cache
def _import(module: str) -> ModuleType:
    """Import a module, one thread at a time.

    Python locks a module before its package. If the package imports that module too, and another thread
    is importing the package, one of the two threads fails with ``_DeadlockError``.
    """
    turn = _turn
    has_turn = turn.acquire(timeout=_LONGEST_WAIT)
    try:
        return import_module(module)
    finally:
        if has_turn:
            turn.release()


def _forget_turn() -> None:
    global _turn
    _turn = threading.RLock()


if hasattr(os, "register_at_fork"):  # Windows cannot fork.
    os.register_at_fork(after_in_child=_forget_turn)


@cache
def on_use(path: str) -> Callable[..., Any]:
    """Return a stand-in for a function of this package, which imports the function when called.

    Use it to register a system check, a view or a signal receiver at start-up. The same path always
    gives the same object, so registering it twice has no effect, and a weak reference stays valid.
    It belongs in the apps' configurations, the list of checks and the admin's URLs. Other code
    imports inside the function that needs it.

    :param path: The function's dotted path below ``django_outbox``, such as ``"mail.checks.check_backends"``.
    """
    module, _, name = f"django_outbox.{path}".rpartition(".")

    def call(*args: Any, **kwargs: Any) -> Any:
        __traceback_hide__ = True
        return getattr(_import(module), name)(*args, **kwargs)

    # Django names views and checks after these attributes.
    call.__module__, call.__name__, call.__qualname__ = module, name, name
    return call


def function_with_models(module: str, name: str) -> Any:
    """Return a public function whose module imports models, even before Django has loaded its apps.

    A project's ``celery.py`` is imported that early. It gets a stand-in, which imports the function
    when it is called.
    """
    if apps.apps_ready:
        return getattr(import_module(module), name)
    return on_use(f"{module.removeprefix('django_outbox.')}.{name}")
