import json
import re
import shlex
from ast import literal_eval
from datetime import UTC, datetime
from time import time
from typing import Any

from django.db import migrations, models

from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.columns import ExactCharField

ROW_NAME = re.compile(r"""counts ('(?:[^'\\]|\\.)*'|"[^"]*") .*""", re.DOTALL)
SHOWN_FOR = 7 * 86_400


def keep_reports(apps: Any, schema_editor: Any) -> None:
    """Move the losses that 0.10.0 has reported, or was about to report, and delete its counts."""
    connection = schema_editor.connection
    model = apps.get_model("django_outbox", "ReceivedSeries")
    if not model._meta.can_migrate(connection):
        return
    counts = apps.get_model("django_outbox", "WakeUpCount").objects.using(connection.alias)
    for position, row in enumerate(counts.filter(job__startswith="counts ").order_by("job")):
        name = ROW_NAME.fullmatch(row.job)
        if name is None:
            continue
        queue = literal_eval(name[1])
        _, _, gaps, losses = json.loads(row.details or "[{},{},[],[]]")
        pending = [(source, last - first + 1, *times) for _, source, first, last, *times in gaps]
        for index, (source, number, noticed, since) in enumerate([*pending, *losses]):
            if time() < noticed + SHOWN_FOR:
                start = datetime.fromtimestamp(since, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
                model.objects.using(connection.alias).update_or_create(
                    queue=queue,
                    name=f"0.10.0 {position} {index}",
                    defaults={
                        "source": source,
                        "highest": number,
                        "missing": [[1, number]],
                        "is_reported": True,
                        "replay_filters": f"--consumer {shlex.quote(queue)} --since {start}",
                    },
                )
        row.delete()


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0047_dead_by_aggregate"),
    ]

    operations = [
        migrations.CreateModel(
            name="ReceivedSeries",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("queue", ExactCharField(max_length=255)),
                ("name", ExactCharField(max_length=300)),
                ("source", ExactCharField(max_length=255)),
                ("version", models.BigIntegerField(default=0)),
                ("numbered", models.BigIntegerField(default=0)),
                ("given_out", models.BigIntegerField(default=0)),
                ("highest", models.BigIntegerField(default=0)),
                ("unconfirmed", models.JSONField(default=list)),
                ("missing", models.JSONField(default=list)),
                ("is_reported", models.BooleanField(default=False)),
                ("replay_filters", models.TextField(blank=True, default="")),
            ],
            options={
                "verbose_name_plural": "received series",
                "default_permissions": (),
                "required_db_features": ("supports_expression_defaults",),
                "constraints": [
                    models.UniqueConstraint(
                        fields=("queue", "name"), name="django_outbox_received_series"
                    )
                ],
            },
        ),
        migrations.CreateModel(
            name="SentNumber",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("series", models.CharField(max_length=12)),
                ("number", models.BigIntegerField()),
                ("message_id", models.UUIDField()),
                ("created_at", models.DateTimeField(db_default=DatabaseNow(), db_index=True)),
            ],
            options={
                "default_permissions": (),
                "required_db_features": ("supports_expression_defaults",),
                "indexes": [models.Index(fields=["number"], name="django_outbox_sent_number")],
                "constraints": [
                    models.UniqueConstraint(
                        fields=("message_id", "series"), name="django_outbox_sent_once"
                    )
                ],
            },
        ),
        migrations.CreateModel(
            name="SentSeries",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("queue", ExactCharField(max_length=255)),
                ("tenant", ExactCharField(blank=True, max_length=255)),
                ("name", models.CharField(max_length=12)),
                ("started", models.BigIntegerField()),
                ("numbered", models.BigIntegerField(default=0)),
                ("highest", models.BigIntegerField(default=0)),
                ("confirmed", models.JSONField(default=list)),
            ],
            options={
                "verbose_name_plural": "sent series",
                "default_permissions": (),
                "required_db_features": ("supports_expression_defaults",),
                "constraints": [
                    models.UniqueConstraint(
                        fields=("queue", "tenant"), name="django_outbox_sent_series"
                    )
                ],
            },
        ),
        migrations.RunPython(
            keep_reports,
            migrations.RunPython.noop,
            hints={"model_name": "receivedseries"},
            elidable=True,
        ),
    ]
