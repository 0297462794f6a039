"""What the example needs on MongoDB alone. With another database you can do without this folder.

Ids are ObjectIds there, also in Django's own apps. So every app has other migrations, which ``makemigrations``
writes here while ``DATABASE_URL`` names a MongoDB.
"""

from __future__ import annotations

from typing import Any
from urllib.parse import unquote, urlsplit

import environ

AUTO_FIELD = "django_mongodb_backend.fields.ObjectIdAutoField"
MIGRATION_MODULES = {
    app: f"{__name__}.migrations.{app}"
    for app in ("admin", "auth", "contenttypes", "billing", "ledger")
}
_WITH_OBJECT_IDS = {
    "django.contrib.admin": f"{__name__}.apps.Admin",
    "django.contrib.auth": f"{__name__}.apps.Auth",
    "django.contrib.contenttypes": f"{__name__}.apps.ContentTypes",
}


def configure(settings: dict[str, Any], env: environ.Env) -> None:
    """Change the settings if ``DATABASE_URL`` names a MongoDB."""
    if not env.str("DATABASE_URL", default="").startswith("mongodb"):
        return
    apps = [_WITH_OBJECT_IDS.get(app, app) for app in settings["INSTALLED_APPS"]]
    settings["INSTALLED_APPS"] = ["django_outbox.mongodb", *apps]
    settings["DEFAULT_AUTO_FIELD"] = AUTO_FIELD
    settings["MIGRATION_MODULES"] = MIGRATION_MODULES
    settings["SILENCED_SYSTEM_CHECKS"] = ["models.W027"]  # It has no check constraints.


def database(url: str) -> dict[str, str]:
    """The entry of ``DATABASES``. The password stands apart: error pages mask it there, and print ``HOST``."""
    parts = urlsplit(url)
    return {
        "ENGINE": "django_mongodb_backend",
        "HOST": parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl(),
        "NAME": unquote(parts.path.lstrip("/")),
        "USER": unquote(parts.username or ""),
        "PASSWORD": unquote(parts.password or ""),
    }
