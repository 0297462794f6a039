from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0010_claim_indexes"),
    ]

    operations = [
        migrations.CreateModel(
            name="MessageKey",
            fields=[
                (
                    "digest",
                    models.CharField(
                        max_length=32,
                        primary_key=True,
                        serialize=False,
                        verbose_name="digest of the key",
                    ),
                ),
                ("message_id", models.UUIDField(null=True, verbose_name="message id")),
                ("waiting_since", models.DateTimeField(verbose_name="waiting since")),
                ("used_at", models.DateTimeField(verbose_name="used at")),
            ],
            options={
                "verbose_name": "message key",
                "verbose_name_plural": "message keys",
                "required_db_features": ("supports_expression_defaults",),
            },
        ),
    ]
