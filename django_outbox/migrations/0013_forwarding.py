from django.db import migrations, models

from django_outbox.databases.indexes import VendorIndex


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0012_deliveries"),
    ]

    operations = [
        migrations.AddField(
            model_name="delivery",
            name="unroutable_since",
            field=models.DateTimeField(
                blank=True, editable=False, null=True, verbose_name="unroutable since"
            ),
        ),
        migrations.AddIndex(
            model_name="delivery",
            index=VendorIndex(
                name="django_outbox_delivery_dead",
                fields=["destination", "id"],
                where=models.Q(status="dead"),
                mysql_fields=["destination", "status", "id"],
            ),
        ),
        migrations.AddField(
            model_name="relayprocess",
            name="features",
            field=models.CharField(
                blank=True, db_default="", max_length=255, verbose_name="features"
            ),
        ),
    ]
