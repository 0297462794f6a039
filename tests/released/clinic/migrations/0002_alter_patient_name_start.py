# The changelog of 0.11.0 asks for makemigrations, which writes this.

import django_outbox.encryption
from django.db import migrations


class Migration(migrations.Migration):

    dependencies = [
        ('clinic', '0001_initial'),
    ]

    operations = [
        migrations.AlterField(
            model_name='patient',
            name='name_start',
            field=django_outbox.encryption.BlindIndexField('name', index_name='start', normalisers=['casefold@2'], part='first:3'),
        ),
    ]
