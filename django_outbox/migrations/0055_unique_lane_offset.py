from django.db import migrations


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0054_unpaused_first"),
    ]

    operations = [
        migrations.RemoveConstraint(model_name="quota", name="django_outbox_quota_lanes"),
    ]
