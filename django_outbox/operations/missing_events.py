"""Read, describe and dismiss the reports that events are missing in a stored queue."""

from __future__ import annotations

import shlex
from datetime import UTC, datetime
from operator import methodcaller

from django.utils.translation import gettext as _

from django_outbox.conf import outbox_settings
from django_outbox.deliveries.gaps import Loss, SeenRow, merged, rows_with_gaps
from django_outbox.models import OutboxMessage
from django_outbox.operations.audit import Actor, audited
from django_outbox.tenants import current_tenant, sharing_tenant


def missing_events(alias: str) -> dict[str, list[Loss]]:
    """Return the losses of each stored queue."""
    return {
        queue: merged(it for seen in rows_with_gaps(queue, alias).values() for it in seen.losses)
        for queue in outbox_settings().celery.receive_from
    }


def dismiss(queue: str, alias: str, by: Actor | None = None) -> list[str]:
    """End the reports on the queue, and return a line for each. The audit log keeps their commands."""
    dismissed = []
    for name, seen in rows_with_gaps(queue, alias).items():
        for loss in seen.losses:
            text = f"{summary_of(queue, loss)} Replay: {_replay_of(queue, loss)}"
            with audited("consumers.dismiss_missing", text, by=by) as entry:
                SeenRow(alias, name).write(methodcaller("dismiss", loss))
                entry.count = loss.number
            dismissed.append(f"Dismissed: {text}")
    return dismissed


def summary_of(queue: str, loss: Loss) -> str:
    """Return the sentence that says which events are missing."""
    summary = _("Events from %(source)s are missing in the queue '%(queue)s', at least %(number)s.")
    return summary % {"source": loss.source, "queue": queue, "number": loss.number}


def advice_for(queue: str, loss: Loss) -> str:
    """Return how to get the events, and how to end the problem."""
    advice = _(
        "The queue was purged, recreated or read by another program, or this database was restored."
        " In the sender, run manage.py %(replay)s and then repeat it without --dry-run. If its tenants"
        " have their own outboxes, put outbox_tenant --all before the command. A replay arrives after"
        " newer events, and includes any whose discard this database has lost. It does not end this problem, so afterwards"
        " run this here: manage.py %(dismissal)s"
    )
    dismissal = ["outbox_consumers", "--dismiss-missing", queue]
    if (tenant := current_tenant()) and not sharing_tenant(OutboxMessage):
        dismissal = ["outbox_tenant", "--name", tenant, *dismissal]
    return advice % {"replay": _replay_of(queue, loss), "dismissal": shlex.join(dismissal)}


def _replay_of(queue: str, loss: Loss) -> str:
    since = datetime.fromtimestamp(loss.enqueued_since, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    return shlex.join(["outbox_replay", "--consumer", queue, "--since", since, "--dry-run"])
