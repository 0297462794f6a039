"""The project that an outbox's tables belong to."""

from __future__ import annotations

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_outbox.databases.columns import ExactCharField
from django_outbox.models.features import DATABASE_FEATURES


class Owner(models.Model):
    """The ``SOURCE`` of the only project that may use these tables. There is at most one row."""

    ID = 1

    id = models.SmallIntegerField(primary_key=True)
    source = ExactCharField(_("source"), max_length=255)
    #: When the tables were last taken over from another ``SOURCE``.
    adopted_at = models.DateTimeField(_("adopted at"), null=True, blank=True)

    class Meta:
        required_db_features = DATABASE_FEATURES
        verbose_name = _("owner")
        verbose_name_plural = _("owners")
        default_permissions = ()

    def __str__(self) -> str:
        return self.source
