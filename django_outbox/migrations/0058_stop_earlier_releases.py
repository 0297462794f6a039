"""Rename columns, so that the relays and workers of earlier releases fail before they change a message.

Each of their claims reads ``unroutable_since``, and their search for paused messages reads ``requeued_at``.
Their INSERT names neither, so their web processes can still enqueue. Whatever else changes a message
loads it first, and fails too.
"""

from typing import Any

from django.db import migrations, models

from django_outbox.databases.migration_operations import RenameColumn


def timestamp(column: str, name: str) -> Any:
    return models.DateTimeField(
        blank=True, db_column=column, editable=False, null=True, verbose_name=name
    )


class Migration(migrations.Migration):
    # A transaction would keep one table locked while it waits for the other.
    atomic = False

    dependencies = [
        ("django_outbox", "0057_spare_ids"),
    ]

    operations = [
        RenameColumn(
            model_name="outboxmessage",
            name="unroutable_since",
            field=timestamp("unroutable_at", "unroutable since"),
        ),
        RenameColumn(
            model_name="outboxmessage",
            name="requeued_at",
            field=timestamp("last_requeued_at", "requeued at"),
        ),
        RenameColumn(
            model_name="delivery",
            name="unroutable_since",
            field=timestamp("unroutable_at", "unroutable since"),
        ),
        migrations.RemoveField(model_name="relayprocess", name="features"),
    ]
