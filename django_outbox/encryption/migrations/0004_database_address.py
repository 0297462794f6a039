from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox_encryption", "0003_subject_key"),
    ]

    operations = [
        migrations.CreateModel(
            name="DatabaseAddress",
            fields=[
                (
                    "label",
                    models.CharField(
                        max_length=32, primary_key=True, serialize=False, verbose_name="label"
                    ),
                ),
                ("address", models.TextField(verbose_name="address")),
            ],
            options={
                "required_db_features": ("supports_expression_defaults",),
                "verbose_name": "database address",
                "verbose_name_plural": "database addresses",
                "default_permissions": (),
            },
        ),
    ]
