from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0060_dead_letter_places"),
    ]

    operations = [
        migrations.CreateModel(
            name="KeySecret",
            fields=[
                ("id", models.SmallIntegerField(primary_key=True, serialize=False)),
                ("fingerprint", models.CharField(max_length=32)),
                ("secret", models.JSONField()),
            ],
            options={
                "default_permissions": (),
                "required_db_features": ("supports_expression_defaults",),
            },
        ),
    ]
