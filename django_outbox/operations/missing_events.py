"""Read, describe and dismiss the reports that events are missing in a queue."""

from __future__ import annotations

import shlex
from functools import partial

from django.utils.translation import gettext as _

from django_outbox.deliveries.gaps import edit_series, note_arrived
from django_outbox.messages.counts import ranges_text
from django_outbox.models import OutboxMessage, ReceivedSeries
from django_outbox.operations.audit import Actor, audited
from django_outbox.tenants import current_tenant, sharing_tenant


def missing_events(alias: str, queue: str | None = None) -> list[ReceivedSeries]:
    """Return the series that are reported, in one queue or in all."""
    rows = ReceivedSeries.objects.using(alias).filter(is_reported=True).order_by("queue", "name")
    return [row for row in rows if queue in (None, row.queue)]


def dismiss(queue: str, alias: str, by: Actor | None = None) -> list[str]:
    """End the reports on the queue, and return a line for each. The audit log keeps their commands."""
    dismissed = []
    for row in missing_events(alias, queue):
        text = f"{summary_of(row)} Replay: {_replay_of(row)}"
        with audited("consumers.dismiss_missing", text, by=by) as entry:
            edit_series(alias, queue, row.name, partial(note_arrived, numbers=row.missing))
            entry.count = row.missing_count
        dismissed.append(f"Dismissed: {text}")
    return dismissed


def summary_of(row: ReceivedSeries) -> str:
    """Return the sentence that says which events are missing."""
    summary = _("Events from %(source)s are missing in the queue '%(queue)s', at least %(number)s.")
    return summary % {"source": row.source, "queue": row.queue, "number": row.missing_count}


def advice_for(row: ReceivedSeries) -> str:
    """Return how to get the events, and how to end the problem."""
    if row.replay_filters:
        cause = _("The broker lost them, or its retention deleted them before they were read.")
        end = _("That does not end this problem, so afterwards run this here: manage.py %s")
    else:
        cause = _(
            "The queue was purged, recreated or read by another program, they have expired, or this"
            " database was restored."
        )
        end = _("Their arrival ends this problem. To do without them, run this here: manage.py %s")
    replay = _(
        "In the sender, run manage.py %s and then repeat it without --dry-run. If its tenants have"
        " their own outboxes, put outbox_tenant --all before the command. The events arrive after newer ones."
    )
    dismissal = ["outbox_consumers", "--dismiss-missing", row.queue]
    if (tenant := current_tenant()) and not sharing_tenant(OutboxMessage):
        dismissal = ["outbox_tenant", "--name", tenant, *dismissal]
    return f"{cause} {replay % _replay_of(row)} {end % shlex.join(dismissal)}"


def _replay_of(row: ReceivedSeries) -> str:
    numbers = f"--consumer {shlex.quote(row.queue)} --numbers {row.name}:{ranges_text(row.missing)}"
    return f"outbox_replay {row.replay_filters or numbers} --dry-run"
