from django.db import migrations, models

from django_outbox.databases.migration_operations import UseLeaseTable, YieldToLeaseTable


class Migration(migrations.Migration):
    dependencies = [
        ("django_outbox", "0010_claim_indexes"),
    ]

    operations = [
        migrations.CreateModel(
            name="MessageLease",
            fields=[
                ("id", models.BigIntegerField(primary_key=True, serialize=False)),
                ("lease_token", models.UUIDField()),
                ("lease_expires_at", models.DateTimeField()),
                ("leased_by", models.CharField(max_length=100)),
            ],
            options={
                "default_permissions": (),
                "required_db_features": ("supports_expression_defaults",),
            },
        ),
        UseLeaseTable("OutboxMessage"),
        YieldToLeaseTable("OutboxMessage"),
    ]
