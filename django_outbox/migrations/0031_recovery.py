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
    ]
