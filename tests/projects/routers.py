"""How projects of some size spread their tables over databases."""

from __future__ import annotations

from typing import Any


class ReadsFromReplica:
    """As Django's documentation has it: reads go to a replica, writes to the primary."""

    def db_for_read(self, model: Any, **hints: Any) -> str:
        # Sessions and users are needed at once; everything else may be a while old.
        return "default" if model._meta.app_label in {"auth", "sessions"} else "replica"

    def db_for_write(self, model: Any, **hints: Any) -> str:
        return "default"

    def allow_relation(self, *objects: Any, **hints: Any) -> bool:
        return True


class EventsElsewhere:
    """The business and its events in a second database, users and sessions in the default one."""

    labels = frozenset(
        {
            "django_outbox",
            "django_outbox_encryption",
            "django_outbox_webhooks",
            "testapp",
            "encryptionapp",
        }
    )

    def db_for_read(self, model: Any, **hints: Any) -> str | None:
        return "events" if model._meta.app_label in self.labels else None

    db_for_write = db_for_read

    def allow_migrate(self, db: str, app_label: str, **hints: Any) -> bool | None:
        return (db == "events") == (app_label in self.labels)
