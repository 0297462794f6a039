from django.db import migrations, models
from django.db.models.functions import Now


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox_encryption", "0005_key_move"),
    ]

    operations = [
        migrations.CreateModel(
            name="IndexRecord",
            fields=[
                ("id", models.CharField(max_length=32, primary_key=True, serialize=False)),
                (
                    "table",
                    models.CharField(db_column="table_name", max_length=255, verbose_name="table"),
                ),
                (
                    "column",
                    models.CharField(
                        db_column="column_name", max_length=255, verbose_name="column"
                    ),
                ),
                ("indexes", models.JSONField(null=True, verbose_name="indexes")),
                ("kids", models.JSONField(verbose_name="key ids")),
                ("stale", models.JSONField(verbose_name="stale indexes")),
                ("unsettled_for", models.PositiveIntegerField(verbose_name="unsettled for")),
                ("changed_at", models.DateTimeField(db_default=Now(), verbose_name="changed at")),
            ],
            options={
                "required_db_features": ("supports_expression_defaults",),
                "verbose_name": "index record",
                "verbose_name_plural": "index records",
                "default_permissions": (),
                "indexes": [models.Index(fields=["table"], name="django_outbox_index_table")],
            },
        ),
    ]
