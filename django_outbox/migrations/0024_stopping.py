from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0023_schedules"),
    ]

    operations = [
        migrations.AlterModelOptions(
            name="outboxmessage",
            options={
                "permissions": [
                    ("requeue_outboxmessage", "Can requeue messages"),
                    ("discard_outboxmessage", "Can discard messages"),
                    ("replay_outboxmessage", "Can replay published messages"),
                    ("reveal_outboxmessage", "Can reveal personal data in messages"),
                    ("reveal_arguments_outboxmessage", "Can reveal the arguments of tasks"),
                    ("stop_outboxmessage", "Can stop running tasks and consumers"),
                ],
                "verbose_name": "outbox message",
                "verbose_name_plural": "outbox messages",
            },
        ),
        migrations.AddField(
            model_name="delivery",
            name="stop_requested_at",
            field=models.DateTimeField(
                blank=True, editable=False, null=True, verbose_name="stop requested at"
            ),
        ),
    ]
