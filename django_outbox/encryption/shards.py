"""Find persons' keys in several databases, in a project that is sharded without tenants.

The routers only know the shard of the running request. An erasure, an export or a handler has to find
the person's shard by itself.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass

from django.db import router

from django_outbox.encryption.models import SubjectKey
from django_outbox.foundation.orm.tenancy import detected

_active: ContextVar[str | None] = ContextVar("django_outbox_keys_alias", default=None)


@dataclass(slots=True)
class _Shards:
    """The app ``django_outbox`` replaces these functions with those for ``OUTBOX["DATABASES"]``."""

    listed: Callable[[], Sequence[str]] = tuple
    serving: Callable[[str], AbstractContextManager[object]] = nullcontext
    repeatable: Callable[[], AbstractContextManager[object]] = nullcontext
    """Returns a block in which a consumer's handler may write to other databases than its own."""


shards = _Shards()


def keys_alias() -> str:
    """Return the alias of the database that holds the persons' keys."""
    return _active.get() or router.db_for_write(SubjectKey)


def shard_aliases() -> list[str]:
    """Return the listed databases that may have a table of keys. With tenants, the tenant decides."""
    listed = () if detected() else shards.listed()
    return [alias for alias in listed if router.allow_migrate_model(alias, SubjectKey)]


@contextmanager
def in_shard(alias: str) -> Iterator[None]:
    """Use the keys and the outbox of this database during the block, if it is a listed one.

    The block's work must be safe to repeat, as an erasure is, because it may commit beside a handler.
    """
    if alias not in shard_aliases():
        with shards.repeatable():
            yield
        return
    token = _active.set(alias)
    try:
        with shards.repeatable(), shards.serving(alias):
            yield
    finally:
        _active.reset(token)
