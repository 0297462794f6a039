from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0043_unsent_events"),
    ]

    operations = [
        migrations.AddField(
            model_name="externalcall",
            name="repeats",
            field=models.PositiveSmallIntegerField(db_default=0, default=0, editable=False),
        ),
        migrations.AddField(
            model_name="externalcall",
            name="is_repeat_due",
            field=models.BooleanField(db_default=False, default=False, editable=False),
        ),
    ]
