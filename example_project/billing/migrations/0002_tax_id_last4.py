from django.db import migrations

import django_outbox.encryption


class Migration(migrations.Migration):
    dependencies = [
        ("billing", "0001_initial"),
    ]

    operations = [
        migrations.AddField(
            model_name="customer",
            name="tax_id_last4",
            field=django_outbox.encryption.BlindIndexField(
                "tax_id", index_name="last4", normalisers=["digits@1"], part="last:4"
            ),
        ),
    ]
