"""What happens at the start and the end of ``migrate``, without the time that the command needs to read all migrations."""

from io import StringIO

from django.apps import apps
from django.db.models.signals import post_migrate, pre_migrate


def begin_migrate(using="default", plan=()):
    """Send ``pre_migrate``. By default there is nothing to apply."""
    config = apps.get_app_config("django_outbox")
    pre_migrate.send(
        config, app_config=config, using=using, apps=apps, plan=plan, stdout=StringIO()
    )


def end_migrate(using="default"):
    """Send ``post_migrate``, and return what its receivers have printed."""
    output = StringIO()
    config = apps.get_app_config("django_outbox")
    post_migrate.send(config, app_config=config, using=using, apps=apps, stdout=output)
    return output.getvalue()
