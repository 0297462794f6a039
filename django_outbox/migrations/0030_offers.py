from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0029_audited_messages"),
    ]

    operations = [
        migrations.AddField(
            model_name="delivery",
            name="offered_at",
            field=models.DateTimeField(blank=True, editable=False, null=True),
        ),
        migrations.AddField(
            model_name="delivery",
            name="requeues",
            field=models.IntegerField(blank=True, editable=False, null=True),
        ),
    ]
