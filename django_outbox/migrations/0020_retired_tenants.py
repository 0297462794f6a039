from django.db import migrations, models

import django_outbox.databases.columns


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0019_replayed_at"),
    ]

    operations = [
        migrations.CreateModel(
            name="RetiredTenant",
            fields=[
                (
                    "name",
                    django_outbox.databases.columns.ExactCharField(
                        max_length=255, primary_key=True, serialize=False, verbose_name="name"
                    ),
                ),
                ("retired_at", models.DateTimeField(verbose_name="retired at")),
                ("generation", models.PositiveIntegerField(verbose_name="generation")),
            ],
            options={
                "verbose_name": "retired tenant",
                "verbose_name_plural": "retired tenants",
                "default_permissions": (),
                "required_db_features": ("supports_expression_defaults",),
            },
        ),
    ]
