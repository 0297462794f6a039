"""Convert the pauses, cancellations and revokes that earlier releases have stored since migration 0053.

Their processes could do that until the previous migration.
"""

from importlib import import_module
from typing import Any

from django.db import migrations

states = import_module("django_outbox.migrations.0053_convert_states")


def convert(apps: Any, schema_editor: Any) -> None:
    connection = schema_editor.connection
    model = apps.get_model("django_outbox", "OutboxMessage")
    is_mongodb = connection.vendor == "mongodb"  # It has no deliveries, cancellations or revokes.
    if not (is_mongodb or model._meta.can_migrate(connection)):
        return
    messages = model.objects.using(connection.alias)
    states.name_pauses(messages.filter(status="pending"), connection.vendor)
    if is_mongodb:
        return
    deliveries = apps.get_model("django_outbox", "Delivery").objects.using(connection.alias)
    states.name_pauses(deliveries.filter(status="pending"), connection.vendor)
    name_cancellations(messages)
    name_cancellations(deliveries)
    states.name_revokes(messages, deliveries)


def name_cancellations(rows: Any) -> None:
    for cause, error in ("cancelled", states.CANCELLED), ("replaced", states.REPLACED):
        unnamed = rows.filter(status="discarded", last_error__startswith=error)
        for batch in states.batches(unnamed.exclude(last_cause=cause)):
            unnamed.filter(id__in=[row.id for row in batch]).update(last_cause=cause)


class Migration(migrations.Migration):
    atomic = False

    dependencies = [
        ("django_outbox", "0058_stop_earlier_releases"),
    ]

    operations = [
        migrations.RunPython(
            convert, migrations.RunPython.noop, hints={"model_name": "outboxmessage"}, elidable=True
        ),
    ]
