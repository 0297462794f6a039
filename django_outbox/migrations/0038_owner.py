from typing import Any

from django.db import migrations, models

from django_outbox.databases.columns import ExactCharField

PREFIX = "source "


def choose_owner(apps: Any, schema_editor: Any) -> None:
    """Give the tables to the project that 0.10.0 has recorded. Of several, the migrating one gets them."""
    connection = schema_editor.connection
    owner = apps.get_model("django_outbox", "Owner")
    if not owner._meta.can_migrate(connection):
        return
    counts = apps.get_model("django_outbox", "WakeUpCount").objects.using(connection.alias)
    recorded = counts.filter(job__startswith=PREFIX)
    names = list(recorded.values_list("job", flat=True))
    # A name of 255 characters may have been shortened.
    if len(names) == 1 and len(names[0]) < 255:
        owner.objects.using(connection.alias).create(id=1, source=names[0].removeprefix(PREFIX))
    recorded.delete()


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0037_missing_events"),
    ]

    operations = [
        migrations.CreateModel(
            name="Owner",
            fields=[
                ("id", models.SmallIntegerField(primary_key=True, serialize=False)),
                ("source", ExactCharField(max_length=255, verbose_name="source")),
                (
                    "adopted_at",
                    models.DateTimeField(blank=True, null=True, verbose_name="adopted at"),
                ),
            ],
            options={
                "verbose_name": "owner",
                "verbose_name_plural": "owners",
                "default_permissions": (),
                "required_db_features": ("supports_expression_defaults",),
            },
        ),
        migrations.RunPython(
            choose_owner, migrations.RunPython.noop, hints={"model_name": "owner"}, elidable=True
        ),
    ]
