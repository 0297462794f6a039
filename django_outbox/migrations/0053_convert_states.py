"""Move the states that earlier releases have hidden in due times, errors, payloads and priorities into their columns.

Only rows with such a state are written, a batch at a time. An interrupted run continues with those that are left.
Web processes of 0.10.0 may change rows meanwhile, so each UPDATE repeats what was read.
"""

import json
import re
from collections import defaultdict
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

from django.conf import settings
from django.db import migrations, transaction
from django.db.models import Case, DateTimeField, F, Func, Q, When

from django_outbox.databases.clock import DatabaseNow

ROWS = 1000

# A pause added 7,200 years to the due time. The calendar repeats every 400 years, so only the year changed.
SHIFT = timedelta(days=146_097 * 7200 // 400)
UNSHIFTED = {
    # In hours, because PostgreSQL would subtract days and years in the session's time zone.
    "postgresql": f"(%(expressions)s - INTERVAL '{SHIFT.days * 24} hours')",
    "mysql": "(%(expressions)s - INTERVAL 7200 YEAR)",
    # SQLite compares timestamps as text, so the digits after the year must not be reformatted.
    "sqlite": "((substr(%(expressions)s, 1, 4) - 7200) || substr(%(expressions)s, 5))",
}

NOT_COUNTED = "No attempt was counted: "
SUSPECT = f"{NOT_COUNTED}a relay died or lost its lease, so the message is published alone"
ALONE = "A relay died or lost its lease, so the message was published alone"
EXPIRED = "the message expired before it was sent"
OVERDUE = "the handler ran for longer than CONSUMER_TIMEOUT, attempt "
NOTE = "discarded: "
CANCELLED = f"{NOTE}cancelled by the application"
REPLACED = f"{NOTE}replaced by message "


def convert(apps: Any, schema_editor: Any) -> None:
    connection = schema_editor.connection
    model = apps.get_model("django_outbox", "OutboxMessage")
    is_mongodb = connection.vendor == "mongodb"  # It has messages, but no deliveries.
    if not (is_mongodb or model._meta.can_migrate(connection)):
        return
    messages = model.objects.using(connection.alias)
    name_pauses(messages, connection.vendor)
    is_marked = Q(last_error__startswith=NOT_COUNTED) | Q(last_error=ALONE)
    is_expired = Q(status="discarded", last_error=EXPIRED)
    name_errors(messages, Q(is_marked, status="pending") | is_expired, of_message)
    date_discards(messages)
    if is_mongodb:
        return
    deliveries = apps.get_model("django_outbox", "Delivery").objects.using(connection.alias)
    name_pauses(deliveries, connection.vendor)
    is_overdue = Q(status__in=("pending", "blocked"), last_error__startswith=OVERDUE)
    name_errors(deliveries, is_overdue, of_delivery)
    name_revokes(messages, deliveries)
    name_limits(
        deliveries, apps.get_model("django_outbox", "Quota").objects.using(connection.alias)
    )


def batches(rows: Any, *columns: str) -> Iterator[list[Any]]:
    """Yield the rows in one pass through the table. No transaction stays open, and nothing is locked."""
    in_order = rows.order_by("id").values_list("id", *columns, named=True)
    last = 0
    while batch := list(in_order.filter(id__gt=last)[:ROWS]):
        yield batch
        last = batch[-1].id


def name_pauses(rows: Any, vendor: str) -> None:
    shifted = rows.filter(
        available_at__gte=datetime(9100, 1, 1, tzinfo=UTC if settings.USE_TZ else None)
    )
    due: Any = F("available_at") - SHIFT
    if vendor in UNSHIFTED:
        due = Func("available_at", template=UNSHIFTED[vendor], output_field=DateTimeField())
    is_pending = Case(When(status="pending", then=True), default=False)
    for batch in batches(shifted):
        own = shifted.filter(id__in=[row.id for row in batch])
        own.update(available_at=due, is_paused=is_pending)


def name_errors(rows: Any, is_marked: Q, columns_for: Any) -> None:
    marked = rows.filter(is_marked | Q(last_error__contains=NOTE))
    for batch in batches(marked, "status", "last_error"):
        groups = defaultdict(list)
        for row in batch:
            groups[row.status, tuple(columns_for(row.status, row.last_error).items())].append(row)
        for (status, values), alike in groups.items():
            if values:
                errors = {row.last_error for row in alike}
                own = rows.filter(id__in=[row.id for row in alike])
                own.filter(status=status, last_error__in=errors).update(**dict(values))


def of_any_row(status: str, error: str) -> dict[str, Any]:
    """Return the columns for a cancellation, or for the lines that operators' discards have added."""
    if status == "discarded" and error.startswith((CANCELLED, REPLACED)):
        return {"last_cause": "cancelled" if error.startswith(CANCELLED) else "replaced"}
    lines = error.split("\n")
    kept = [line for line in lines if not line.startswith(NOTE)]
    if kept == lines:
        return {}
    values: dict[str, Any] = {"last_error": "\n".join(kept)}
    # Up to 0.9.0, a restore left the line. A discarded replay is published or done again.
    if lines[-1].startswith(NOTE) and status in ("discarded", "published", "done"):
        reason = lines[-1].removeprefix(NOTE)
        # A reason that began like the mark of a cancellation was put in quotes.
        is_quoted = reason[0:1] == '"' and f"{NOTE}{reason[1:]}".lower().startswith(
            (CANCELLED, REPLACED)
        )
        values["discard_reason"] = reason[1:].removesuffix('"') if is_quoted else reason
    return values


def of_message(status: str, error: str) -> dict[str, Any]:
    values = of_any_row(status, error)
    if status == "discarded" and error == EXPIRED:
        values["last_cause"] = "expired"
    elif status == "pending" and error == ALONE:
        values["last_attempt"] = "alone"
    elif status == "pending" and error.startswith(NOT_COUNTED):
        values["last_attempt"] = "suspect" if error == SUSPECT else "not_counted"
    return values


def of_delivery(status: str, error: str) -> dict[str, Any]:
    values = of_any_row(status, error)
    if status in ("pending", "blocked") and (found := re.fullmatch(rf"{OVERDUE}(\d+)", error)):
        values["overdue_attempt"] = int(found[1])
    return values


def date_discards(messages: Any) -> None:
    """Mark the calls that an operator has discarded before 0.9.0, so that they can still be restored.

    Those releases have lost the due time of an event, so its discard stays final.
    """
    is_call = Q(topic__startswith="django-task.") | Q(topic__startswith="durable-task.")
    is_explained = (
        Q(last_error=EXPIRED)
        | Q(last_error__startswith=CANCELLED)
        | Q(last_error__startswith=REPLACED)
    )
    undated = messages.filter(is_call, ~is_explained, status="discarded", discarded_at=None)
    for batch in batches(undated):
        undated.filter(id__in=[row.id for row in batch]).update(discarded_at=F("available_at"))


def name_revokes(messages: Any, deliveries: Any) -> None:
    """Replace the payload's counter, which counted only while it exceeded the delivery's ``requeues``."""
    marked = messages.filter(kind="durable_task", payload__has_key="revoked")
    for batch in batches(marked):
        for row in batch:
            with transaction.atomic(using=messages.db):
                for message in messages.filter(id=row.id).select_for_update():
                    name_revoke(message, deliveries.filter(message_id=message.message_id))


def name_revoke(message: Any, deliveries: Any) -> None:
    counter = message.payload.pop("revoked", 0)
    message.size = len(json.dumps(message.payload))
    message.revoked_at = DatabaseNow()  # The true time was not stored.
    for delivery in deliveries.filter(requeues__gte=counter):
        # Release 0.7.0 has counted the requeues without their time.
        message.revoked_at = delivery.requeued_at or delivery.created_at
        deliveries.update(requeued_at=message.revoked_at)
    message.save(update_fields=["payload", "size", "revoked_at"])


def name_limits(deliveries: Any, quotas: Any) -> None:
    """Take the quota's multiple of 201 out of the niceness, which is between -100 and 100."""
    raised = deliveries.filter(niceness__gt=100)
    for batch in batches(raised, "destination_id", "niceness"):
        groups = defaultdict(list)
        for row in batch:
            groups[row.destination_id, round(row.niceness / 201) * 201].append(row.id)
        for (destination_id, offset), ids in groups.items():
            quota = quotas.filter(destination_id=destination_id, lane_offset=offset).first()
            task = quota.task if quota else ""  # The next claim then finds the limit.
            raised.filter(id__in=ids).update(niceness=F("niceness") - offset, limited_task=task)


class Migration(migrations.Migration):
    atomic = False

    dependencies = [
        ("django_outbox", "0052_states_of_deliveries"),
    ]

    operations = [
        migrations.RunPython(
            convert, migrations.RunPython.noop, hints={"model_name": "outboxmessage"}, elidable=True
        ),
    ]
