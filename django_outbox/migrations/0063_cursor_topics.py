from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0062_call_sites"),
    ]

    operations = [
        migrations.AddField(
            model_name="aggregatecursor",
            name="topics",
            field=models.TextField(editable=False, null=True),
        ),
    ]
