from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0045_requests_by_message"),
    ]

    operations = [
        migrations.AddField(
            model_name="externalcall",
            name="is_closed",
            field=models.BooleanField(db_default=False, default=False, editable=False),
        ),
    ]
