"""Give each cursor of ``drop_stale`` its source if that can be found. The others drop nothing."""

import sys
from collections import defaultdict
from typing import Any

from django.conf import settings
from django.db import migrations

from django_outbox.conf import local_publishers, outbox_settings
from django_outbox.context import fitted

OWN = "(own)"
ROWS = 500
#: The publishers in these packages have no queue that a consumer could read.
ONLY_SEND = ("django_outbox.webhooks.", "django_outbox.mail.", "django_outbox.durable.")


def give_sources(apps: Any, schema_editor: Any) -> None:
    """Convert the cursors in batches. An interrupted run continues with those that are left."""
    connection = schema_editor.connection
    tables = connection.introspection.table_names()
    if "django_outbox_aggregatecursor" not in tables:
        return
    cursors, inbox, outbox = (
        apps.get_model("django_outbox", name).objects.using(connection.alias)
        for name in ("AggregateCursor", "ProcessedMessage", "OutboxMessage")
    )
    without_source = cursors.filter(source=None).order_by("id")
    chunk = list(without_source[:ROWS])
    if not chunk:
        return
    if "django_outbox_outboxmessage" not in tables:  # This database has only an inbox.
        outbox = outbox.none()
    has_received = can_receive() or outbox.filter(kind="received").exists()
    unknown = 0
    while chunk:
        found = sources_of(chunk, inbox, outbox)
        ids = defaultdict(list)
        for cursor in chunk:
            ids[found.get(cursor.id, None if has_received else OWN)].append(cursor.id)
        unknown += len(ids.pop(None, ()))
        for source, own_ids in ids.items():
            cursors.filter(id__in=own_ids).update(source=source)
        chunk = list(without_source.filter(id__gt=chunk[-1].id)[:ROWS])
    if unknown:
        sys.stdout.write(
            f"\n    The source of {unknown:,} cursors of drop_stale is unknown, so they drop nothing. If"
            " they belong to one sender, run this before you start the workers: manage.py"
            " outbox_consumers --merge-source '(unknown)' --into SOURCE\n"
        )


def can_receive() -> bool:
    """Return whether a consumer of this project can get another service's events."""
    outbox = outbox_settings()
    if outbox.celery.receive_from or "TOPOLOGY" in getattr(settings, "OUTBOX", {}):
        return True
    others = outbox.publishers.keys() - {
        *local_publishers(outbox.publishers),
        *outbox.celery.send_to,
    }
    return any(not outbox.publishers[alias].backend.startswith(ONLY_SEND) for alias in others)


def sources_of(cursors: list[Any], inbox: Any, outbox: Any) -> dict[int, str]:
    """Return for each cursor's id the source of a stored event with its sequence that its consumer has had."""
    events = outbox.filter(
        status="published",
        aggregate_id__in={cursor.aggregate_id for cursor in cursors},
        sequence__in={cursor.sequence for cursor in cursors},
    )
    columns = ("message_id", "source", "aggregate_type", "aggregate_id", "sequence")
    by_place = defaultdict(list)
    for message_id, source, *place in events.exclude(aggregate_id="").values_list(*columns):
        by_place[tuple(place)].append((message_id, OWN if source is None else fitted(source)))
    candidates = [
        (cursor, message_id, source)
        for cursor in cursors
        for message_id, source in by_place[
            cursor.aggregate_type, cursor.aggregate_id, cursor.sequence
        ]
    ]
    processed = inbox.filter(
        consumer__in={cursor.consumer for cursor in cursors},
        message_id__in={message_id for _, message_id, _ in candidates},
    )
    had = set(processed.values_list("consumer", "message_id"))
    return {
        cursor.id: source
        for cursor, message_id, source in candidates
        if (cursor.consumer, message_id) in had
    }


class Migration(migrations.Migration):
    atomic = False

    dependencies = [
        ("django_outbox", "0040_unhandled_lanes"),
    ]

    operations = [
        migrations.RunPython(
            give_sources,
            migrations.RunPython.noop,
            hints={"model_name": "aggregatecursor"},
            elidable=True,
        ),
    ]
