from django.db import migrations

from django_outbox.databases.columns import OptionalTextField


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0032_unoffered_calls"),
    ]

    operations = [
        migrations.AddField(
            model_name="outboxmessage",
            name="source",
            field=OptionalTextField(blank=True, editable=False, null=True, verbose_name="source"),
        ),
        migrations.AddField(
            model_name="outboxmessage",
            name="event_id",
            field=OptionalTextField(blank=True, editable=False, null=True, verbose_name="event id"),
        ),
        migrations.AddField(
            model_name="outboxmessage",
            name="event_time",
            field=OptionalTextField(
                blank=True, editable=False, null=True, verbose_name="event time"
            ),
        ),
        migrations.AddField(
            model_name="outboxmessage",
            name="named_consumer",
            field=OptionalTextField(
                blank=True, editable=False, null=True, verbose_name="named consumer"
            ),
        ),
    ]
