"""Refer to a function without importing its module before it is used.

See docs/decisions/start-up.md for what start-up may import.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from importlib import import_module
from typing import Any


@cache
def on_use(path: str) -> Callable[..., Any]:
    """Return a stand-in for a function of this package, which imports the function when called.

    Use it to register a system check, a view or a signal receiver at start-up. The same path always
    gives the same object, so registering it twice has no effect, and a weak reference stays valid.

    :param path: The function's dotted path below ``django_outbox``, such as ``"checks.mail.check_backends"``.
    """
    module, _, name = f"django_outbox.{path}".rpartition(".")

    def call(*args: Any, **kwargs: Any) -> Any:
        __traceback_hide__ = True
        return getattr(import_module(module), name)(*args, **kwargs)

    # Django names views and checks after these attributes.
    call.__module__, call.__name__, call.__qualname__ = module, name, name
    return call
