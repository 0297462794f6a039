"""Other packages import a module of a given name from every installed app, whatever it needs."""

import subprocess
import sys

import pytest

PROGRAM = """
import pkgutil, sys

OPTIONAL = {
    "amqp", "celery", "confluent_kafka", "django_mongodb_backend", "health_check", "kombu", "msgspec",
    "opentelemetry", "prometheus_client", "pydantic", "pymongo", "rest_framework", "sentry_sdk",
}

class NotInstalled:
    def __init__(self, finder):
        self.finder = finder
    def __getattr__(self, name):
        return getattr(self.finder, name)
    def find_spec(self, name, *args):
        return None if name in OPTIONAL else self.finder.find_spec(name, *args)

sys.meta_path[:] = map(NotInstalled, sys.meta_path)

import django
from django.apps import apps
from django.conf import settings
from django.utils.module_loading import autodiscover_modules

contrib = [f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes")]
settings.configure(INSTALLED_APPS=[*contrib, "django_outbox", "django_outbox.encryption"])
django.setup()
for label in ("django_outbox", "django_outbox_encryption"):
    for module in pkgutil.iter_modules([apps.get_app_config(label).path]):
        try:
            autodiscover_modules(module.name)
        except ImportError:
            print(module.name)
assert callable(sys.modules["django_outbox.tasks"].prune)
"""


@pytest.mark.slow
def test_the_modules_of_our_apps_load_without_optional_packages():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    # These two are named after what they need, so no other package looks for them.
    assert set(done.stdout.split()) <= {"rest_framework", "django_tasks"}
