from django.db import migrations, models

from django_outbox.databases.columns import (
    IndexedBooleanField,
    OptionalExactCharField,
    OptionalTextField,
)
from django_outbox.databases.migration_operations import AddMissingField


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0050_named_records"),
    ]

    operations = [
        AddMissingField(
            model_name="outboxmessage",
            name="is_paused",
            field=IndexedBooleanField(
                db_default=False, default=False, editable=False, verbose_name="paused"
            ),
        ),
        AddMissingField(
            model_name="outboxmessage",
            name="last_attempt",
            field=OptionalExactCharField(
                blank=True,
                choices=[
                    ("not_counted", "not counted"),
                    ("suspect", "suspect"),
                    ("alone", "published alone"),
                ],
                editable=False,
                max_length=20,
                null=True,
                verbose_name="last attempt",
            ),
        ),
        AddMissingField(
            model_name="outboxmessage",
            name="discard_reason",
            field=OptionalTextField(
                blank=True, editable=False, null=True, verbose_name="discard reason"
            ),
        ),
        AddMissingField(
            model_name="outboxmessage",
            name="revoked_at",
            field=models.DateTimeField(
                blank=True, editable=False, null=True, verbose_name="revoked at"
            ),
        ),
    ]
