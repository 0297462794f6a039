"""Read and validate the ``OPTIONS`` of the outbox's backends in Django's ``TASKS`` setting."""

from __future__ import annotations

import difflib
from typing import Any

from django.conf import settings as django_settings

from django_outbox.conf import (
    TASK_BACKEND,
    Problem,
    SettingsReader,
    WrongValue,
    optional_flag,
    task_backends,
)
from django_outbox.parts import should_encrypt

#: The entry of a task backend's ``OPTIONS`` that has the options of single tasks.
OPTIONS_BY_TASK = "TASK_OPTIONS"
#: The option of a task backend with the key that the names of locks are hashed with.
LOCK_SECRET = "LOCK_SECRET"  # noqa: S105 - the option's name


def task_backend_options(alias: str, options: Any) -> tuple[bool | None, list[Problem]]:
    """Validate a task backend's ``OPTIONS``.

    Return its option ``SEAL``, or None if that is not set, and a (problem, hint) pair for each error.
    """
    container = SettingsReader({"OPTIONS": options}, f"TASKS[{alias!r}]")
    reader = container.section("OPTIONS", '{"SEAL": False}')
    seal = reader.read("SEAL", optional_flag, None)
    reader.read(LOCK_SECRET, _lock_secret, "")
    reader.section(OPTIONS_BY_TASK, '{"shop.tasks.charge": {"max_attempts": 3}}')
    # A subclass may have options of its own, but a misspelt SEAL would be ignored.
    backend = getattr(django_settings, "TASKS", {}).get(alias, {}).get("BACKEND", TASK_BACKEND)
    own = [
        key
        for key in reader.options
        if not difflib.get_close_matches(str(key).upper(), ["SEAL"], cutoff=0.75)
    ]
    reader.find_unknown(() if backend == TASK_BACKEND else own)
    return seal, reader.problems


def _lock_secret(value: Any) -> str:
    if not isinstance(value, str) or len(value) < 32:
        raise WrongValue("must be a random string of at least 32 characters")
    return value


def encrypting_backends() -> list[str]:
    """Return the aliases of the outbox's backends that encrypt arguments and results."""
    aliases = []
    for alias, options in task_backends().items():
        seal, _ = task_backend_options(alias, options)
        if should_encrypt(seal):
            aliases.append(alias)
    return aliases
