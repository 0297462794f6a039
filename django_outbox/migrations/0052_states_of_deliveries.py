from django.db import migrations, models

from django_outbox.databases.columns import ExactCharField, IndexedBooleanField, OptionalTextField
from django_outbox.databases.migration_operations import AddMissingField


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0051_states_of_messages"),
    ]

    operations = [
        AddMissingField(
            model_name="delivery",
            name="limited_task",
            field=ExactCharField(
                blank=True, db_default="", max_length=255, verbose_name="limited task"
            ),
        ),
        AddMissingField(
            model_name="delivery",
            name="is_paused",
            field=IndexedBooleanField(
                db_default=False, default=False, editable=False, verbose_name="paused"
            ),
        ),
        AddMissingField(
            model_name="delivery",
            name="discard_reason",
            field=OptionalTextField(
                blank=True, editable=False, null=True, verbose_name="discard reason"
            ),
        ),
        AddMissingField(
            model_name="delivery",
            name="overdue_attempt",
            field=models.SmallIntegerField(blank=True, editable=False, null=True),
        ),
    ]
