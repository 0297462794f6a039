from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0034_call_indexes"),
    ]

    operations = [
        migrations.AddField(
            model_name="outboxmessage",
            name="discarded_at",
            field=models.DateTimeField(
                blank=True, editable=False, null=True, verbose_name="discarded at"
            ),
        ),
    ]
