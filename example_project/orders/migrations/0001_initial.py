from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True

    dependencies = []

    operations = [
        migrations.CreateModel(
            name="Order",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("cents", models.PositiveIntegerField()),
                ("country", models.CharField(max_length=2)),
                ("status", models.CharField(default="placed", max_length=10)),
                ("placed_id", models.UUIDField()),
            ],
        ),
    ]
