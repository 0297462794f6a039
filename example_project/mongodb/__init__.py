"""What the example needs on MongoDB alone. With another database you can do without this folder.

Ids are ObjectIds there, also in Django's own apps. So every app has other migrations, which ``makemigrations``
writes here while ``DATABASE_URL`` names a MongoDB.
"""

from __future__ import annotations

from urllib.parse import unquote, urlsplit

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


def installed_apps(apps: list[str]) -> list[str]:
    """These apps, and the one that keeps the outbox in MongoDB."""
    return ["django_outbox.mongodb", *(_WITH_OBJECT_IDS.get(app, app) for app in apps)]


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
