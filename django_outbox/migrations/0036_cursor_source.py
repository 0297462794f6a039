from django.db import migrations

from django_outbox.databases.columns import OptionalExactCharField


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0035_discarded_at"),
    ]

    operations = [
        migrations.AddField(
            model_name="aggregatecursor",
            name="source",
            field=OptionalExactCharField(
                blank=True, editable=False, max_length=255, null=True, verbose_name="source"
            ),
        ),
    ]
