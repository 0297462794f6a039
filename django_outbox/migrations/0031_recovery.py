from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0030_offers"),
    ]

    operations = [
        migrations.AddField(
            model_name="delivery",
            name="requeued_at",
            field=models.DateTimeField(blank=True, editable=False, null=True),
        ),
        migrations.AddField(
            model_name="delivery",
            name="succeeded_at",
            field=models.DateTimeField(blank=True, editable=False, null=True),
        ),
        migrations.AddField(
            model_name="storeddeadletter",
            name="protects_inbox",
            field=models.BooleanField(editable=False, null=True),
        ),
        migrations.AddField(
            model_name="externalcall",
            name="original_id",
            field=models.UUIDField(editable=False, null=True),
        ),
        migrations.AddField(
            model_name="storeddeadletter",
            name="original_id",
            field=models.UUIDField(editable=False, null=True),
        ),
        migrations.AlterField(
            model_name="storeddeadletter",
            name="status",
            field=models.CharField(
                choices=[
                    ("dead", "dead"),
                    ("requeued", "requeued"),
                    ("discarded", "discarded"),
                    ("handled", "handled"),
                ],
                default="dead",
                max_length=10,
                verbose_name="status",
            ),
        ),
    ]
