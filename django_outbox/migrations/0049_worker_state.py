"""Give each kind of row in ``WakeUpCount`` its own table."""

from typing import Any

from django.db import migrations, models

from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.columns import ExactCharField
from django_outbox.databases.migration_operations import CreateMissingModel

#: For the first word of an old row's name, the new model and the old column of each of its fields.
#: The other rows are turns, announcements and progress, which the workers store again as they start.
KEPT = {
    "seen": ("KnownQueue", {"first_seen_at": "sent_at"}),
    "recreated": ("RecreatedQueue", {"recreated_at": "sent_at"}),
    "uncounted": ("UncountedQueue", {"read_until": "sent_at"}),
    "reader": (
        "QueueLease",
        {"renewed_at": "sent_at", "own_consumers": "sent", "lost_consumers": "arrived"},
    ),
}


def move_rows(apps: Any, schema_editor: Any) -> None:
    """Copy what is known about the queues, and empty the old table, which stays on MongoDB. This can be repeated."""
    connection = schema_editor.connection
    if "django_outbox_wakeupcount" not in connection.introspection.table_names():
        return
    old_rows = apps.get_model("django_outbox", "WakeUpCount").objects.using(connection.alias)
    for row in old_rows.values("job", "sent", "arrived", "sent_at"):
        word, _, queue = row["job"].partition(" ")
        if word in KEPT:
            model_name, columns = KEPT[word]
            new_rows = apps.get_model("django_outbox", model_name).objects.using(connection.alias)
            values = {field: row[column] for field, column in columns.items()}
            new_rows.update_or_create(queue=queue, defaults=values)
    old_rows.all().delete()


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0048_series"),
    ]

    operations = [
        CreateMissingModel(
            name="AnnouncedLane",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("destination_id", models.BigIntegerField()),
                ("queue", ExactCharField(blank=True, max_length=255)),
                ("niceness", models.IntegerField()),
                ("limited_task", ExactCharField(blank=True, max_length=255)),
                ("announced_at", models.DateTimeField(db_default=DatabaseNow())),
            ],
            options={
                "default_permissions": (),
                "required_db_features": ("supports_expression_defaults",),
                "constraints": [
                    models.UniqueConstraint(
                        fields=("destination_id", "queue", "niceness", "limited_task"),
                        name="django_outbox_announced_lane",
                    )
                ],
            },
        ),
        CreateMissingModel(
            name="JobTurn",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                (
                    "job",
                    models.CharField(
                        choices=[
                            ("search", "Search"),
                            ("prune", "Prune"),
                            ("wake_runner", "Wake Runner"),
                            ("offer_at_rate", "Offer At Rate"),
                            ("find_lost_calls", "Find Lost Calls"),
                            ("check_unknown_task", "Check Unknown Task"),
                            ("postpone_unknown_task", "Postpone Unknown Task"),
                        ],
                        max_length=32,
                    ),
                ),
                ("code_checksum", models.BigIntegerField(default=0)),
                ("runner", ExactCharField(blank=True, max_length=100)),
                ("queue", ExactCharField(blank=True, max_length=255)),
                ("niceness", models.IntegerField(default=0)),
                ("task", ExactCharField(blank=True, max_length=255)),
                ("taken_at", models.DateTimeField(db_default=DatabaseNow())),
            ],
            options={
                "default_permissions": (),
                "required_db_features": ("supports_expression_defaults",),
                "constraints": [
                    models.UniqueConstraint(
                        fields=("job", "code_checksum", "runner", "queue", "niceness", "task"),
                        name="django_outbox_job_turn",
                    )
                ],
            },
        ),
        CreateMissingModel(
            name="KnownQueue",
            fields=[
                ("queue", ExactCharField(max_length=255, primary_key=True, serialize=False)),
                ("first_seen_at", models.DateTimeField()),
            ],
            options={
                "default_permissions": (),
                "required_db_features": ("supports_expression_defaults",),
            },
        ),
        CreateMissingModel(
            name="QueueLease",
            fields=[
                ("queue", ExactCharField(max_length=255, primary_key=True, serialize=False)),
                ("renewed_at", models.DateTimeField()),
                ("own_consumers", models.BigIntegerField(default=0)),
                ("lost_consumers", models.BigIntegerField(default=0)),
            ],
            options={
                "default_permissions": (),
                "required_db_features": ("supports_expression_defaults",),
            },
        ),
        CreateMissingModel(
            name="QueueProgress",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("queue", ExactCharField(blank=True, max_length=255)),
                ("priority", models.IntegerField()),
                ("passed_until", models.DateTimeField()),
            ],
            options={
                "verbose_name_plural": "queue progress",
                "default_permissions": (),
                "required_db_features": ("supports_expression_defaults",),
                "constraints": [
                    models.UniqueConstraint(
                        fields=("queue", "priority"), name="django_outbox_queue_progress"
                    )
                ],
            },
        ),
        CreateMissingModel(
            name="RecreatedQueue",
            fields=[
                ("queue", ExactCharField(max_length=255, primary_key=True, serialize=False)),
                ("recreated_at", models.DateTimeField()),
            ],
            options={
                "default_permissions": (),
                "required_db_features": ("supports_expression_defaults",),
            },
        ),
        CreateMissingModel(
            name="UncountedQueue",
            fields=[
                ("queue", ExactCharField(max_length=255, primary_key=True, serialize=False)),
                ("read_until", models.DateTimeField()),
            ],
            options={
                "default_permissions": (),
                "required_db_features": ("supports_expression_defaults",),
            },
        ),
        migrations.RunPython(
            move_rows, migrations.RunPython.noop, hints={"model_name": "wakeupcount"}, elidable=True
        ),
        migrations.DeleteModel(name="WakeUpCount"),
    ]
