"""Give a ``last_cause`` to each endpoint with an error. An interrupted run continues with those that are left."""

from typing import Any

from django.db import migrations

BATCH = 500
#: The ``last_error`` of an endpoint that could not be decrypted.
UNREADABLE = "unreadable"


def give_causes(apps: Any, schema_editor: Any) -> None:
    model = apps.get_model("django_outbox_webhooks", "Endpoint")
    connection = schema_editor.connection
    if not model._meta.can_migrate(connection):
        return  # MongoDB has no endpoints.
    endpoints = model.objects.using(connection.alias)
    with_error = endpoints.filter(last_cause="").exclude(last_error="")
    for cause, rows in (
        ("unreadable", with_error.filter(last_error=UNREADABLE)),
        ("request_failed", with_error.exclude(last_error=UNREADABLE)),
    ):
        ids = list(rows.values_list("pk", flat=True))
        # By primary key, because MySQL locks every row that an UPDATE reads.
        for start in range(0, len(ids), BATCH):
            endpoints.filter(pk__in=ids[start : start + BATCH]).update(last_cause=cause)


class Migration(migrations.Migration):
    atomic = False

    dependencies = [
        ("django_outbox_webhooks", "0005_last_cause"),
    ]

    operations = [
        migrations.RunPython(
            give_causes, migrations.RunPython.noop, hints={"model_name": "endpoint"}, elidable=True
        ),
    ]
