"""Settings of small projects: the defaults, but for what the variable ``PROJECT`` names.

Each has databases of its own, which ``tests.projects.tour`` makes and removes.
"""

from __future__ import annotations

import os
from typing import Any

from tests.settings import *  # noqa: F403
from tests.settings import INSTALLED_APPS, MIDDLEWARE, _database
from tests.support.services import MYSQL_URL, POSTGRESQL_URL, session_name

PROJECT = os.environ["PROJECT"]
VENDOR = os.environ.get("PROJECT_VENDOR", "postgresql")

ROOT_URLCONF = "tests.projects.urls"
INSTALLED_APPS = [*INSTALLED_APPS, "django_outbox.contrib.prometheus"]


def database(name: str, **settings: Any) -> dict[str, Any]:
    """A database that only this project has."""
    own = f"{session_name('outbox_project')}_{name}"
    if VENDOR == "sqlite":
        made: dict[str, Any] = {"ENGINE": "django.db.backends.sqlite3", "NAME": own}
        made["OPTIONS"] = {"transaction_mode": "IMMEDIATE"}
        made["TEST"] = {"NAME": f"/tmp/{own}.sqlite3"}
        return {**made, **settings}
    made = _database(POSTGRESQL_URL if VENDOR == "postgresql" else MYSQL_URL)
    if VENDOR == "mysql":
        made["OPTIONS"] = {"charset": "utf8mb4", "ssl_disabled": True}
    return {**made, "TEST": {"NAME": own, "DEPENDENCIES": []}, **settings}


DATABASES = {"default": database("default")}
OUTBOX: dict[str, Any] = {
    "PUBLISHERS": {"default": {"BACKEND": "django_outbox.publishers.locmem.LocMemPublisher"}},
    "RETENTION": {"published": 30 * 86_400},
}
#: Where the outbox lies, and the name of the admin site.
OUTBOX_ALIAS, SITE = "default", "admin"

if PROJECT == "naive times":
    # Without summer time: the tour types times near now, and one that comes twice is refused.
    USE_TZ, TIME_ZONE = False, "America/Bogota"
elif PROJECT == "naive times in UTC":
    USE_TZ, TIME_ZONE = False, "UTC"
elif PROJECT == "another time zone":
    TIME_ZONE = "Asia/Kathmandu"
elif PROJECT == "a replica that lags":
    # Whoever reads from it finds nothing.
    DATABASES["replica"] = database("replica")
    DATABASE_ROUTERS = ["tests.projects.routers.ReadsFromReplica"]
elif PROJECT == "an outbox in a second database":
    DATABASES["events"] = database("events")
    DATABASE_ROUTERS = ["tests.projects.routers.EventsElsewhere"]
    OUTBOX_ALIAS = "events"
elif PROJECT == "a transaction around each request":
    DATABASES["default"]["ATOMIC_REQUESTS"] = True
elif PROJECT == "users of its own":
    INSTALLED_APPS = [*INSTALLED_APPS, "tests.projects"]
    AUTH_USER_MODEL = "projects.Person"
elif PROJECT == "an admin site of its own":
    SITE = "operations"
    INSTALLED_APPS = [
        "django.contrib.admin.apps.SimpleAdminConfig" if app == "django.contrib.admin" else app
        for app in INSTALLED_APPS
    ]
elif PROJECT == "another language":
    LANGUAGE_CODE, USE_L10N, USE_THOUSAND_SEPARATOR = "de", True, True
    MIDDLEWARE = [*MIDDLEWARE, "django.middleware.locale.LocaleMiddleware"]
elif PROJECT == "a pool of connections":
    DATABASES["default"]["OPTIONS"] = {"pool": {"min_size": 1, "max_size": 4}}
elif PROJECT == "a pooler":
    # PgBouncer hands each transaction another session.
    DATABASES["default"] |= {
        "HOST": "127.0.0.1",
        "PORT": os.environ["PROJECT_POOLER"],
        "DISABLE_SERVER_SIDE_CURSORS": True,
    }
else:
    # Autocommit is turned off by the tour: nothing could be set up without it.
    assert PROJECT in {"the defaults", "autocommit off"}, PROJECT
