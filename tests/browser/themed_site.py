"""Settings, URLs and server of an admin under the theme that ``TEST_ADMIN_THEME`` names.

A theme changes the admin when Django starts, so each one needs a process of its own.
"""

import os

from tests.settings import *  # noqa: F403 - the tests' settings, with the changes below
from tests.settings import INSTALLED_APPS
from tests.support.children import stand_still

THEME = os.environ["TEST_ADMIN_THEME"]
if THEME != "django":
    INSTALLED_APPS = [THEME, *INSTALLED_APPS]
JAZZMIN_SETTINGS = {"use_google_fonts_cdn": False}


def serve(say):
    from django.urls import include, path
    from pytest_django.live_server_helper import LiveServer

    from tests import urls

    if THEME == "grappelli":
        urls.urlpatterns.append(path("grappelli/", include("grappelli.urls")))
    say(LiveServer("localhost").url)
    stand_still()
