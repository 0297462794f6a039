from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox_encryption", "0004_database_address"),
    ]

    operations = [
        migrations.CreateModel(
            name="KeyMove",
            fields=[
                ("id", models.CharField(max_length=32, primary_key=True, serialize=False)),
                ("old_key", models.CharField(max_length=32, verbose_name="old key")),
                ("new_key", models.CharField(max_length=32, verbose_name="new key")),
                ("field", models.TextField(verbose_name="field")),
            ],
            options={
                "required_db_features": ("supports_expression_defaults",),
                "verbose_name": "key move",
                "verbose_name_plural": "key moves",
                "default_permissions": (),
                "indexes": [
                    models.Index(fields=["old_key"], name="django_outbox_move_old"),
                    models.Index(fields=["new_key"], name="django_outbox_move_new"),
                ],
            },
        ),
    ]
