"""Find the dead letters whose inbox rows an older release may have pruned (see inbox_retention.py).

Every ``migrate`` and every test run imports this module, so it imports little.
"""

from __future__ import annotations

from typing import Any

from django.apps.registry import Apps
from django.core.exceptions import FieldDoesNotExist
from django.db import router
from django.db.models import Max

from django_outbox.foundation.orm.tables import has_table
from django_outbox.models import ConsumerProcess, RelayProcess, StoredDeadLetter

#: The versions whose pruning ignores the table of dead letters.
_OLDER_VERSIONS = r"^0\.[0-7]\."


def note_older_releases(alias: str) -> None:
    """End the protection of the dead letters whose inbox rows an older release may have pruned.

    That happens after a rollback or during a long deployment. The evidence is a heartbeat, which stays for a day.
    """
    letters = StoredDeadLetter.objects.using(alias).filter(protects_inbox=True)
    for model in (RelayProcess, ConsumerProcess):
        if not has_table(model, alias):
            continue
        older = model.objects.using(alias).filter(version__regex=_OLDER_VERSIONS)
        seen_at = older.aggregate(last=Max("seen_at"))["last"]
        if seen_at and has_table(StoredDeadLetter, alias):
            letters.filter(changed_at__lte=seen_at).update(protects_inbox=False)


def note_after_migrate(*, using: str, apps: Apps | None = None, **kwargs: Any) -> None:
    """Call ``note_older_releases()`` before an upgrade's first requeue. This is a ``post_migrate`` receiver."""
    if apps is None or not router.allow_migrate_model(using, StoredDeadLetter):
        return  # The sender is flush, or the table is elsewhere.
    try:
        apps.get_model(StoredDeadLetter._meta.label)._meta.get_field("protects_inbox")
    except (LookupError, FieldDoesNotExist):
        return
    note_older_releases(using)
