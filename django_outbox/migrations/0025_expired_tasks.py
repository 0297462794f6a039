from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0024_stopping"),
    ]

    operations = [
        migrations.AddField(
            model_name="taskrun",
            name="expired_at",
            field=models.DateTimeField(null=True, verbose_name="expired at"),
        ),
    ]
