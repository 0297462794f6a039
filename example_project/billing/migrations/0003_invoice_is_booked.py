from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("billing", "0002_tax_id_last4"),
    ]

    operations = [
        migrations.AddField(
            model_name="invoice",
            name="is_booked",
            field=models.BooleanField(default=False, editable=False, verbose_name="booked"),
        ),
    ]
