from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0008_tasks"),
    ]

    operations = [
        migrations.AddField(
            model_name="outboxmessage",
            name="niceness",
            field=models.SmallIntegerField(
                blank=True, editable=False, null=True, verbose_name="niceness"
            ),
        ),
    ]
