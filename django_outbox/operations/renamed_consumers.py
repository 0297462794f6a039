"""Warn about consumers that were probably renamed, for example when ``migrate`` ends.

Every ``migrate`` and every test run imports this module, so it imports little.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import Any, TextIO

from django.db import Error as DatabaseError

from django_outbox.databases.outboxes import serving_if_listed
from django_outbox.deliveries.destinations import store_after_migrate, stored_consumers
from django_outbox.operations.monitoring.renames import likely_renames


def store_and_compare(*, using: str, stdout: TextIO | None = None, **kwargs: Any) -> None:
    """Store the declared consumers, and warn of likely renames. This is a ``post_migrate`` receiver."""
    if not store_after_migrate(using=using):
        return
    # After migrating backwards, a table may be missing.
    with suppress(DatabaseError), serving_if_listed(using):
        for line in rename_warnings(using):
            (stdout or sys.stdout).write(f"{line}\n")


def rename_warnings(alias: str) -> list[str]:
    """Return the lines that point out each consumer that was probably renamed."""
    names = list(stored_consumers(alias).values_list("name", flat=True))
    lines = []
    for rename in likely_renames(alias, names):
        # The diagnoses import all statistics, and most runs find no rename.
        from django_outbox.operations.diagnoses.renames import describe

        problem = describe(rename)
        lines += [f"WARNING: {problem.summary}", f"  {problem.advice}"]
    return lines
