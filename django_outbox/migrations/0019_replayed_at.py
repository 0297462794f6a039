from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0018_stored_failures"),
    ]

    operations = [
        migrations.AddField(
            model_name="outboxmessage",
            name="replayed_at",
            field=models.DateTimeField(
                blank=True, editable=False, null=True, verbose_name="replayed at"
            ),
        ),
    ]
