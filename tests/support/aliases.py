"""The alias ``default`` as another project would have set it up."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

from asgiref.sync import SyncToAsync
from django.apps import apps
from django.db import connections


@contextmanager
def set_up(**changes: Any) -> Iterator[None]:
    """Other settings of the alias, for all connections that are opened meanwhile."""
    settings = connections.settings["default"]
    options = {**settings.get("OPTIONS", {}), **changes.pop("OPTIONS", {})}
    _forget_default()
    connections.settings["default"] = {**settings, "OPTIONS": options, **changes}
    try:
        yield
    finally:
        _forget_default()
        connections.settings["default"] = settings


def point_default_at(alias: str, found: dict[str, Any] | None = None) -> None:
    """From here on every thread's ``default`` connection goes to this database.

    ``found``: its settings, where it is no alias of all tests.
    """
    _forget_default()
    connections.settings["default"] = {**(found or connections.settings[alias])}
    # Django caches content types by alias, and each database has given them other ids.
    apps.get_model("contenttypes", "ContentType").objects.clear_cache()


def _forget_default() -> None:
    """Discard the connections that would outlive a change of the settings."""
    connections["default"].close()
    del connections["default"]
    # Under asyncio.run(), all tests share one thread of sync_to_async(), which has its own connections.
    executor = SyncToAsync.single_thread_executor
    if executor._threads:
        SyncToAsync.single_thread_executor = ThreadPoolExecutor(max_workers=1)
        with executor:
            executor.submit(connections.close_all).result()
