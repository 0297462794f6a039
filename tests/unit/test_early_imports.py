"""Some modules can be imported before Django has loaded the apps, for example by ``apps.py`` or ``celery.py``."""

import os
import subprocess
import sys

import pytest

MODULES = ("event_types", "consumers", "encryption", "publishers.rabbitmq", "publishers.registry")


@pytest.mark.slow
def test_modules_that_need_no_models_can_be_imported_without_settings():
    code = "; ".join(f"import django_outbox.{name}" for name in MODULES)
    env = {name: value for name, value in os.environ.items() if name != "DJANGO_SETTINGS_MODULE"}
    done = subprocess.run(
        [sys.executable, "-c", code], env=env, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
