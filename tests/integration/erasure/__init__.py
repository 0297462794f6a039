"""Tests of erasure, and the app ``clinic`` that they use.

The app is installed only while they run, so that the other tests see a project without subjects.
"""

from __future__ import annotations

import sys
from contextlib import contextmanager

from django.apps import AppConfig, apps


class ClinicConfig(AppConfig):
    label = "clinic"


@contextmanager
def clinic_installed():
    """Install the app without running ``ready()`` of all other apps again."""
    config = ClinicConfig(__name__, sys.modules[__name__])
    config.apps = apps
    apps.app_configs["clinic"] = config
    try:
        config.import_models()
        apps.clear_cache()
        yield config
    finally:
        del apps.app_configs["clinic"]
        apps.clear_cache()


with clinic_installed():  # django-simple-history needs the app while the models are defined.
    pass
