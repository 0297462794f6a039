from typing import Any

from django.db import migrations, models

from django_outbox.databases.columns import ExactCharField, OptionalTextField


def delete_recorded_routes(apps: Any, schema_editor: Any) -> None:
    """Delete the row in which 0.10.0 has recorded the routes of its last relay."""
    connection = schema_editor.connection
    counts = apps.get_model("django_outbox", "WakeUpCount")
    if counts._meta.can_migrate(connection):
        counts.objects.using(connection.alias).filter(job="routes").delete()


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0042_dead_deliveries_block"),
    ]

    operations = [
        migrations.AddField(
            model_name="outboxmessage",
            name="routed_to",
            field=OptionalTextField(
                blank=True, editable=False, null=True, verbose_name="routed to"
            ),
        ),
        migrations.CreateModel(
            name="UnsentEvent",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("message_id", models.UUIDField(verbose_name="message id")),
                ("publisher", ExactCharField(max_length=255, verbose_name="publisher")),
                ("topic", ExactCharField(max_length=255, verbose_name="topic")),
                (
                    "ordering_key",
                    models.BigIntegerField(db_index=True, null=True, verbose_name="ordering key"),
                ),
                ("created_at", models.DateTimeField(verbose_name="created at")),
            ],
            options={
                "verbose_name": "unsent event",
                "verbose_name_plural": "unsent events",
                "default_permissions": (),
                "required_db_features": ("supports_expression_defaults",),
                "constraints": [
                    models.UniqueConstraint(
                        fields=("message_id", "publisher"), name="django_outbox_unsent_once"
                    )
                ],
            },
        ),
        migrations.RunPython(
            delete_recorded_routes,
            migrations.RunPython.noop,
            hints={"model_name": "wakeupcount"},
            elidable=True,
        ),
    ]
