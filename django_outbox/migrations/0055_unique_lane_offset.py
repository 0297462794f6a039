from typing import Any

from django.db import migrations


def delete_quotas(apps: Any, schema_editor: Any) -> None:
    """Make room for the constraint in a rollback, in which all rows have got the same offset."""
    quotas = apps.get_model("django_outbox", "Quota")
    if quotas._meta.can_migrate(schema_editor.connection):
        quotas.objects.using(schema_editor.connection.alias).all().delete()


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0054_unpaused_first"),
    ]

    operations = [
        migrations.RemoveConstraint(model_name="quota", name="django_outbox_quota_lanes"),
        migrations.RunPython(
            migrations.RunPython.noop, delete_quotas, hints={"model_name": "quota"}, elidable=True
        ),
    ]
