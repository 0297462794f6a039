from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0061_key_secret"),
    ]

    operations = [
        migrations.AddField(
            model_name="externalcall",
            name="site",
            field=models.JSONField(editable=False, null=True),
        ),
        migrations.AddField(
            model_name="externalcall",
            name="refused_site",
            field=models.JSONField(editable=False, null=True),
        ),
    ]
