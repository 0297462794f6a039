"""The Django app that creates the MongoDB collections and sets the defaults of new documents."""

from __future__ import annotations

from django.apps import AppConfig, apps
from django.db.models.signals import post_migrate, post_save, pre_save
from django.utils.translation import gettext_lazy as _


class MongoDBConfig(AppConfig):
    """The configuration of the app ``django_outbox.mongodb``."""

    name = "django_outbox.mongodb"
    label = "django_outbox_mongodb"
    verbose_name = _("Transactional outbox in MongoDB")

    def ready(self) -> None:
        """Connect signal receivers and patch django-mongodb-backend to support this package's models.

        SQL databases are not affected.
        """
        from django_outbox.mongodb import documents, sessions  # They import models.

        documents.install()
        sessions.install()
        if apps.is_installed("django_outbox.encryption"):
            from django_outbox.mongodb import tags

            tags.install()
        for config in documents.own_apps():
            post_migrate.connect(documents.make_collections, sender=config)
            for model in config.get_models():
                pre_save.connect(documents.fill_in, sender=model)
                post_save.connect(documents.keep_id, sender=model)
