"""Give columns to the states that earlier releases have kept in texts or special values.

Each step skips what an interrupted run has done, and each conversion commits in batches.
"""

import json
import sys
from base64 import b64decode
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from django.db import migrations, models

from django_outbox.databases import database_for
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.columns import ExactCharField
from django_outbox.databases.migration_operations import AddMissingField, CreateMissingModel

BATCH = 500
#: Fewer dead letters are read at once, because each has a whole message.
LETTERS = 50
#: The header ``task`` of a plain CloudEvent.
NO_TASK = "django_outbox.CloudEvent.needs_DURABLE_INBOX"
#: How the ``last_error`` of an external request began if its outcome was lost.
TOOK_EFFECT = "the call took effect, and its outcome could not be stored"
#: The sequence of a cursor that accepted any sequence.
BEFORE_FIRST = -(2**63)
#: How the ``consumer`` of an inbox row began if the row recorded an attempt, and the column for its rest.
AT_WORK = {"at work from ": "queue", "at work: ": "consumer"}


def rows_of(name: str, apps: Any, schema_editor: Any) -> Any:
    """Return the model's rows. There are none before MongoDB's collections have been created."""
    connection = schema_editor.connection
    model = apps.get_model("django_outbox", name)
    rows = model.objects.using(connection.alias).all()
    return rows if model._meta.db_table in connection.introspection.table_names() else rows.none()


def batches(rows: Any, size: int) -> Iterator[list[Any]]:
    """Yield the rows in batches. Update them by id, because MySQL locks each row that an UPDATE reads."""
    rows = rows.order_by("id")
    batch = list(rows[:size])
    while batch:
        yield batch
        batch = list(rows.filter(id__gt=batch[-1].id)[:size])


def name_tasks(apps: Any, schema_editor: Any) -> None:
    """Copy the Celery task of each dead letter from its content. Only dead rows still have one."""
    letters = rows_of("StoredDeadLetter", apps, schema_editor)
    # A MongoDB document lacks the new field.
    unnamed = letters.filter(models.Q(task="") | models.Q(task__isnull=True), status="dead")
    unreadable = 0
    for batch in batches(unnamed, LETTERS):
        ids_by_task = defaultdict(list)
        for letter in batch:
            try:
                task = task_in(letter)
            except Exception:  # Neither a missing key nor a damaged row may stop the upgrade.
                unreadable += 1
                task = task_before(letter.reason)
            if task != letter.task:
                ids_by_task[task].append(letter.id)
        for task, ids in ids_by_task.items():
            letters.filter(id__in=ids).update(task=task)
    if unreadable:
        sys.stdout.write(
            f"\n    The content of {unreadable:,} stored dead letters could not be read, so"
            " outbox_dead_letters --task may not find them. Select them with --topic or --queue.\n"
        )


def task_in(letter: Any) -> str:
    """Return the task that the headers of a stored dead letter name, or an empty string."""
    from django_outbox.foundation.logs.text import storable_text
    from django_outbox.models.encrypted_json import Binding, token_in

    content = letter.content
    if token := token_in(content):
        binding = Binding("django_outbox.storeddeadletter.content", letter.fingerprint)
        content = json.loads(binding.decrypt(token))
    parts = [(name, b64decode(text or "")) for name, text in content["parts"]]
    task = headers_in(parts).get("task")
    return storable_text(task, 255) if isinstance(task, str) and task != NO_TASK else ""


def headers_in(parts: list[tuple[str, bytes]]) -> Any:
    match parts:
        case [("envelope", envelope), _]:  # Celery
            return json.loads(envelope)["headers"]
        case [("headers", headers), _, _]:  # A project's own transport
            return json.loads(headers)
        case [("exchange", _), _, (_, properties), _]:  # RabbitMQ
            from django_outbox.brokers.rabbitmq.frames import parse_properties

            return parse_properties(properties).headers or {}
        case _:  # Kafka's headers follow the time, the key and the value.
            return {name: value.decode(errors="replace") for name, value in parts[3:]}


def task_before(reason: str) -> str:
    """Return the name with which a reason begins. That of an event's dead letter is ``TASK: REASON``."""
    name, separator, _ = reason.partition(": ")
    return name[:255] if separator and " " not in name else ""


def mark_lost_outcomes(apps: Any, schema_editor: Any) -> None:
    calls = rows_of("ExternalCall", apps, schema_editor)
    unfinished = calls.filter(state__in=["reserved", "unknown"])
    lost = unfinished.filter(last_error__startswith=TOOK_EFFECT).exclude(is_outcome_lost=True)
    for batch in batches(lost.only("id"), BATCH):
        calls.filter(id__in=[call.id for call in batch]).update(is_outcome_lost=True)


def mark_reset_cursors(apps: Any, schema_editor: Any) -> None:
    cursors = rows_of("AggregateCursor", apps, schema_editor)
    for batch in batches(cursors.filter(sequence=BEFORE_FIRST).only("id"), BATCH):
        ids = [cursor.id for cursor in batch]
        cursors.filter(id__in=ids).update(sequence=0, accepts_any_sequence=True)


def move_attempts(apps: Any, schema_editor: Any) -> None:
    """Move the records of unfinished attempts out of the inbox."""
    model = apps.get_model("django_outbox", "StartedAttempt")
    inbox = rows_of("ProcessedMessage", apps, schema_editor)
    for prefix, column in AT_WORK.items():
        # No index serves the prefix, and sorting by id would make the database read the table through one.
        ids = list(inbox.filter(consumer__startswith=prefix).values_list("id", flat=True))
        for start in range(0, len(ids), BATCH):
            rows = inbox.filter(id__in=ids[start : start + BATCH])
            attempts = [
                model(
                    message_id=row.message_id,
                    topic=row.topic,
                    attempt=row.sequence or 1,
                    started_at=row.processed_at,
                    **{column: row.consumer.removeprefix(prefix)},
                )
                for row in rows
            ]
            if attempts:
                database_for(rows.db).insert_missing(attempts)
                rows.delete()


class Migration(migrations.Migration):
    atomic = False

    dependencies = [
        ("django_outbox", "0049_worker_state"),
    ]

    operations = [
        CreateMissingModel(
            name="Reply",
            fields=[
                ("digest", models.CharField(max_length=40, primary_key=True, serialize=False)),
                ("sender", ExactCharField(max_length=255)),
                ("handled_id", models.UUIDField(null=True)),
                ("message_id", models.UUIDField()),
                ("fingerprint", models.CharField(default="", max_length=41)),
                ("first_run_at", models.DateTimeField()),
                ("last_run_at", models.DateTimeField()),
            ],
            options={
                "verbose_name_plural": "replies",
                "default_permissions": (),
                "required_db_features": ("supports_expression_defaults",),
            },
        ),
        CreateMissingModel(
            name="StartedAttempt",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("message_id", models.UUIDField()),
                ("topic", ExactCharField(blank=True, max_length=255)),
                ("queue", ExactCharField(blank=True, max_length=255)),
                ("consumer", ExactCharField(blank=True, max_length=100)),
                ("attempt", models.BigIntegerField()),
                ("started_at", models.DateTimeField(db_default=DatabaseNow())),
            ],
            options={
                "default_permissions": (),
                "required_db_features": ("supports_expression_defaults",),
                "constraints": [
                    models.UniqueConstraint(
                        fields=("message_id", "queue", "consumer"),
                        name="django_outbox_started_once",
                    )
                ],
            },
        ),
        AddMissingField(
            model_name="storeddeadletter",
            name="task",
            field=ExactCharField(
                blank=True, db_default="", default="", editable=False, max_length=255
            ),
        ),
        AddMissingField(
            model_name="externalcall",
            name="is_outcome_lost",
            field=models.BooleanField(db_default=False, default=False, editable=False),
        ),
        AddMissingField(
            model_name="aggregatecursor",
            name="accepts_any_sequence",
            field=models.BooleanField(
                db_default=False, default=False, editable=False, verbose_name="accepts any sequence"
            ),
        ),
        migrations.RunPython(
            name_tasks,
            migrations.RunPython.noop,
            hints={"model_name": "storeddeadletter"},
            elidable=True,
        ),
        migrations.RunPython(
            mark_lost_outcomes,
            migrations.RunPython.noop,
            hints={"model_name": "externalcall"},
            elidable=True,
        ),
        migrations.RunPython(
            mark_reset_cursors,
            migrations.RunPython.noop,
            hints={"model_name": "aggregatecursor"},
            elidable=True,
        ),
        migrations.RunPython(
            move_attempts,
            migrations.RunPython.noop,
            hints={"model_name": "startedattempt"},
            elidable=True,
        ),
    ]
