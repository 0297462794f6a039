from django.db import migrations, models

from django_outbox.encryption import EncryptedJSONField


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox_webhooks", "0002_received_webhook"),
    ]

    operations = [
        migrations.AddField(
            model_name="endpoint",
            name="retired_at",
            field=models.DateTimeField(
                blank=True, editable=False, null=True, verbose_name="retired at"
            ),
        ),
        migrations.AddField(
            model_name="endpoint",
            name="secret_headers",
            field=EncryptedJSONField(
                blank=True,
                context="django_outbox_webhooks.endpoint.secret_headers",
                editable=False,
                null=True,
                verbose_name="headers",
            ),
        ),
    ]
