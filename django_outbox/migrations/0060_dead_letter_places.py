from django.db import migrations, models

from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.columns import ExactCharField


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0059_convert_late_states"),
    ]

    operations = [
        migrations.CreateModel(
            name="DeadLetterPlace",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("queue", ExactCharField(max_length=255)),
                ("consumer", ExactCharField(max_length=100)),
                ("aggregate", models.UUIDField()),
                ("message_id", models.UUIDField(db_index=True)),
                ("topic", ExactCharField(max_length=255)),
                ("blocks", models.BooleanField()),
                ("created_at", models.DateTimeField(db_default=DatabaseNow())),
            ],
            options={
                "default_permissions": (),
                "required_db_features": ("supports_expression_defaults",),
                "constraints": [
                    models.UniqueConstraint(
                        fields=("queue", "consumer", "aggregate", "message_id", "topic"),
                        name="django_outbox_place_once",
                    )
                ],
            },
        ),
    ]
