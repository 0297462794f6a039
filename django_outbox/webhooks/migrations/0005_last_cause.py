from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox_webhooks", "0004_owner_deletion"),
    ]

    operations = [
        migrations.AddField(
            model_name="endpoint",
            name="last_cause",
            field=models.CharField(
                blank=True, db_default="", default="", editable=False, max_length=20
            ),
        ),
    ]
