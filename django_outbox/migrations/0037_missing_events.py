from django.db import migrations

from django_outbox.databases.columns import OptionalTextField


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0036_cursor_source"),
    ]

    operations = [
        migrations.AddField(
            model_name="wakeupcount",
            name="details",
            field=OptionalTextField(blank=True, editable=False, null=True),
        ),
    ]
