from django.db import migrations


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0055_unique_lane_offset"),
    ]

    operations = [
        migrations.RemoveField(model_name="quota", name="lane_offset"),
    ]
