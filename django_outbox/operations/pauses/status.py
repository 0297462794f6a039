"""Find the running processes that ignore a pause, and list the pauses of other apps."""

from __future__ import annotations

from django.utils.translation import gettext as _

from django_outbox.databases import outbox_alias
from django_outbox.models import Pause
from django_outbox.operations.diagnoses import Diagnosis, diagnose
from django_outbox.operations.monitoring.extensions import extensions
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.operations.pauses import older_relays


def pause_warnings(stored: Pause) -> list[str]:
    """Return warnings about running processes that ignore pauses, to show after saving ``stored``.

    For a pause of topics, one warning names the relays whose release is too old to obey it. For any
    other pause, there is one warning for each paused queue that is still being consumed. The list
    is empty if there are no such relays or queues.
    """
    if older := older_relays(stored):
        text = _(
            "These relays run an older version and ignore the pause: %s. Stop or upgrade them."
        )
        return [text % ", ".join(older)]
    if stored.topics:
        return []
    found = diagnose(collect_status(database=stored._state.db))
    ignored = [each for each in found if each.code == "pause_ignored" and each.subject]
    return [f"{each.summary} {each.advice}" for each in ignored]


def other_pauses() -> list[Diagnosis]:
    """Return a description of each thing that other apps have paused, such as a webhook endpoint."""
    alias = outbox_alias()
    return [found for each in extensions() for found in each.pauses(alias)]
