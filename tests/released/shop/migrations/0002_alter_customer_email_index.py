# The changelog of 0.11.0 asks for makemigrations, which writes this.

import django_outbox.encryption
from django.db import migrations


class Migration(migrations.Migration):

    dependencies = [
        ('shop', '0001_initial'),
    ]

    operations = [
        migrations.AlterField(
            model_name='customer',
            name='email_index',
            field=django_outbox.encryption.BlindIndexField('email', normalisers=['email@2']),
        ),
    ]
