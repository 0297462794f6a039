import django.db.models.deletion
from django.db import migrations, models

import django_outbox.databases.clock
import django_outbox.databases.columns
import django_outbox.databases.indexes
import django_outbox.databases.migration_operations


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0011_message_keys"),
    ]

    operations = [
        migrations.CreateModel(
            name="Destination",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("kind", models.CharField(default="consumer", max_length=20, verbose_name="kind")),
                (
                    "name",
                    django_outbox.databases.columns.ExactCharField(
                        max_length=100, verbose_name="name"
                    ),
                ),
                (
                    "patterns",
                    models.JSONField(blank=True, default=list, verbose_name="topic patterns"),
                ),
                (
                    "not_before",
                    models.DateTimeField(blank=True, null=True, verbose_name="not before"),
                ),
                (
                    "due_at",
                    models.DateTimeField(
                        db_index=True, editable=False, null=True, verbose_name="due at"
                    ),
                ),
                (
                    "lease_token",
                    models.UUIDField(editable=False, null=True, verbose_name="lease token"),
                ),
                (
                    "lease_expires_at",
                    models.DateTimeField(editable=False, null=True, verbose_name="lease ends at"),
                ),
                (
                    "created_at",
                    models.DateTimeField(
                        db_default=django_outbox.databases.clock.DatabaseNow(),
                        verbose_name="created at",
                    ),
                ),
            ],
            options={
                "verbose_name": "destination",
                "verbose_name_plural": "destinations",
                "required_db_features": ("supports_expression_defaults",),
                "constraints": [
                    models.UniqueConstraint(
                        fields=("kind", "name"), name="django_outbox_destination_name"
                    )
                ],
            },
        ),
        migrations.CreateModel(
            name="Delivery",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("message_id", models.UUIDField(verbose_name="message id")),
                ("topic", models.CharField(max_length=255, verbose_name="topic")),
                (
                    "size",
                    models.PositiveIntegerField(
                        db_default=0, default=0, verbose_name="size in bytes"
                    ),
                ),
                (
                    "queue",
                    django_outbox.databases.columns.ExactCharField(
                        blank=True, db_default="", max_length=100, verbose_name="task queue"
                    ),
                ),
                (
                    "niceness",
                    models.SmallIntegerField(db_default=0, default=0, verbose_name="niceness"),
                ),
                (
                    "status",
                    models.CharField(
                        choices=[
                            ("pending", "pending"),
                            ("blocked", "blocked"),
                            ("done", "done"),
                            ("dead", "dead"),
                            ("discarded", "discarded"),
                        ],
                        db_default="pending",
                        default="pending",
                        max_length=10,
                        verbose_name="status",
                    ),
                ),
                (
                    "available_at",
                    models.DateTimeField(
                        db_default=django_outbox.databases.clock.DatabaseNow(),
                        verbose_name="due at",
                    ),
                ),
                (
                    "attempts",
                    models.PositiveSmallIntegerField(
                        db_default=0, default=0, verbose_name="attempts"
                    ),
                ),
                (
                    "last_error",
                    django_outbox.databases.columns.UnicodeTextField(
                        blank=True, db_default="", default="", verbose_name="last error"
                    ),
                ),
                (
                    "ordering_key",
                    models.BigIntegerField(blank=True, null=True, verbose_name="ordering key"),
                ),
                (
                    "blocks_when_dead",
                    models.BooleanField(
                        db_default=False, default=False, verbose_name="blocks when dead"
                    ),
                ),
                (
                    "may_unblock",
                    models.BooleanField(
                        db_default=False, default=False, verbose_name="may unblock"
                    ),
                ),
                (
                    "lease_token",
                    models.UUIDField(
                        blank=True, editable=False, null=True, verbose_name="lease token"
                    ),
                ),
                (
                    "lease_expires_at",
                    models.DateTimeField(
                        blank=True, editable=False, null=True, verbose_name="lease ends at"
                    ),
                ),
                (
                    "leased_by",
                    models.CharField(
                        blank=True, db_default="", max_length=100, verbose_name="worker"
                    ),
                ),
                (
                    "is_running",
                    models.BooleanField(db_default=False, default=False, verbose_name="running"),
                ),
                (
                    "was_interrupted",
                    models.BooleanField(
                        db_default=False, default=False, verbose_name="interrupted"
                    ),
                ),
                (
                    "created_at",
                    models.DateTimeField(
                        db_default=django_outbox.databases.clock.DatabaseNow(),
                        verbose_name="created at",
                    ),
                ),
                (
                    "started_at",
                    models.DateTimeField(blank=True, null=True, verbose_name="started at"),
                ),
                (
                    "last_attempted_at",
                    models.DateTimeField(blank=True, null=True, verbose_name="last attempted at"),
                ),
                (
                    "finished_at",
                    models.DateTimeField(blank=True, null=True, verbose_name="finished at"),
                ),
                (
                    "destination",
                    models.ForeignKey(
                        db_constraint=False,
                        db_index=False,
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="deliveries",
                        to="django_outbox.destination",
                        verbose_name="destination",
                    ),
                ),
            ],
            options={
                "verbose_name": "delivery",
                "verbose_name_plural": "deliveries",
                "required_db_features": ("supports_expression_defaults",),
                "indexes": [
                    django_outbox.databases.indexes.VendorIndex(
                        fields=["destination", "queue", "niceness", "available_at", "id"],
                        mysql_fields=[
                            "status",
                            "destination",
                            "queue",
                            "niceness",
                            "available_at",
                            "id",
                        ],
                        name="django_outbox_delivery_due",
                        where=models.Q(("status", "pending")),
                    ),
                    django_outbox.databases.indexes.VendorIndex(
                        fields=["destination", "ordering_key", "status", "id"],
                        mysql_fields=["destination", "ordering_key", "status", "id"],
                        name="django_outbox_delivery_order",
                        where=models.Q(
                            ("ordering_key__isnull", False),
                            models.Q(
                                ("status", "pending"),
                                ("status", "blocked"),
                                ("status", "dead"),
                                _connector="OR",
                            ),
                        ),
                    ),
                    django_outbox.databases.indexes.VendorIndex(
                        fields=["destination", "id"],
                        mysql_fields=["may_unblock", "destination", "id"],
                        name="django_outbox_delivery_unblock",
                        where=models.Q(("may_unblock", True)),
                    ),
                    django_outbox.databases.indexes.VendorIndex(
                        fields=["status", "finished_at"],
                        mysql_fields=["status", "finished_at"],
                        name="django_outbox_delivery_ended",
                        where=models.Q(("status", "pending"), _negated=True),
                    ),
                ],
                "constraints": [
                    models.UniqueConstraint(
                        fields=("message_id", "destination"), name="django_outbox_delivery_once"
                    )
                ],
            },
        ),
        django_outbox.databases.migration_operations.SetStorageParameters(
            model_name="Delivery",
            parameters={
                # Room for the claim and the start to update a row without touching its indexes.
                "fillfactor": 70,
                "autovacuum_vacuum_threshold": 2000,
                "autovacuum_vacuum_scale_factor": 0.01,
                "autovacuum_vacuum_cost_limit": 2000,
                "autovacuum_analyze_threshold": 2000,
                "autovacuum_analyze_scale_factor": 0.02,
            },
        ),
    ]
