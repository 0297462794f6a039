from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0020_retired_tenants"),
    ]

    operations = [
        migrations.AddField(
            model_name="storedfailure",
            name="lost_connections",
            field=models.IntegerField(blank=True, null=True, verbose_name="lost connections"),
        ),
    ]
