from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0038_owner"),
    ]

    operations = [
        migrations.AddField(
            model_name="schedule",
            name="gaps",
            field=models.JSONField(blank=True, null=True),
        ),
    ]
