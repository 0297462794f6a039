from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox_encryption", "0002_exported_key"),
    ]

    operations = [
        migrations.CreateModel(
            name="SubjectKey",
            fields=[
                (
                    "id",
                    models.CharField(
                        max_length=32, primary_key=True, serialize=False, verbose_name="key id"
                    ),
                ),
                ("subject", models.CharField(max_length=255, verbose_name="subject")),
                ("tenant", models.CharField(blank=True, max_length=255, verbose_name="tenant")),
                ("digest", models.CharField(max_length=32, verbose_name="digest")),
                ("generation", models.PositiveIntegerField(default=0, verbose_name="generation")),
                (
                    "wrapped",
                    models.CharField(blank=True, max_length=255, verbose_name="wrapped key"),
                ),
                ("wrapped_by", models.TextField(blank=True, verbose_name="wrapped by")),
                (
                    "erased_at",
                    models.DateTimeField(blank=True, null=True, verbose_name="erased at"),
                ),
            ],
            options={
                "required_db_features": ("supports_expression_defaults",),
                "verbose_name": "subject key",
                "verbose_name_plural": "subject keys",
                "default_permissions": (),
                "permissions": [("erase_subject", "Can erase a person")],
                "constraints": [
                    models.UniqueConstraint(
                        fields=("digest", "generation"), name="django_outbox_encryption_subject"
                    )
                ],
            },
        ),
    ]
