"""Models for key fingerprints, blind indexes, key exports and persons' keys. None stores a key in plaintext."""

from __future__ import annotations

from django.db import models
from django.db.models.functions import Now
from django.utils.translation import gettext_lazy as _

#: Django creates these tables only on databases with this feature, which excludes MongoDB. There,
#: ``django_outbox.mongodb`` creates the collections instead.
DATABASE_FEATURES = ("supports_expression_defaults",)


class KeyFingerprint(models.Model):
    """The fingerprint of a key, used to detect a different key with the same id.

    The row is written by ``migrate``, or in the transaction of the first value that the key
    encrypts. ``canary`` is a constant that was encrypted (or hashed, for an index key) with the
    key. A key that matches the canary also works for the stored values.
    """

    id = models.BigAutoField(primary_key=True)
    ring = models.CharField(_("keyring"), max_length=20)
    kid = models.CharField(_("key id"), max_length=32)
    fingerprint = models.CharField(_("fingerprint"), max_length=16)
    canary = models.TextField(_("canary"))
    first_used_at = models.DateTimeField(_("first used at"), db_default=Now())
    destroyed_at = models.DateTimeField(_("destroyed at"), null=True, blank=True)

    class Meta:
        required_db_features = DATABASE_FEATURES
        app_label = "django_outbox_encryption"
        verbose_name = _("key fingerprint")
        verbose_name_plural = _("key fingerprints")
        constraints = [
            models.UniqueConstraint(name="django_outbox_encryption_kid", fields=["ring", "kid"]),
        ]

    def __str__(self) -> str:
        return f"{self.ring} {self.kid} {self.fingerprint}"


class IndexRecord(models.Model):
    """How the blind index tags of one encrypted column are made. ``indexing.records`` has the details."""

    # A hash of the table and the column, so that dumps of different ages can be loaded over each other.
    id = models.CharField(primary_key=True, max_length=32)
    table = models.CharField(_("table"), max_length=255, db_column="table_name")
    column = models.CharField(_("column"), max_length=255, db_column="column_name")
    indexes = models.JSONField(_("indexes"), null=True)
    kids = models.JSONField(_("key ids"))
    stale = models.JSONField(_("stale indexes"))
    unsettled_for = models.PositiveIntegerField(_("unsettled for"))
    changed_at = models.DateTimeField(_("changed at"), db_default=Now())

    class Meta:
        required_db_features = DATABASE_FEATURES
        app_label = "django_outbox_encryption"
        verbose_name = _("index record")
        verbose_name_plural = _("index records")
        default_permissions = ()
        indexes = [models.Index(name="django_outbox_index_table", fields=["table"])]

    def __str__(self) -> str:
        return f"{self.table}.{self.column}"


class ExportedKey(models.Model):
    """A record that a topic's key was exported to another service.

    After a key rotation, ``outbox_keys status`` uses it to show which services lack the new key.
    """

    id = models.BigAutoField(primary_key=True)
    topic = models.CharField(_("topic"), max_length=255)
    recipient = models.CharField(_("recipient"), max_length=100)
    kid = models.CharField(_("key id"), max_length=32)
    exported_at = models.DateTimeField(_("exported at"), db_default=Now())

    class Meta:
        required_db_features = DATABASE_FEATURES
        app_label = "django_outbox_encryption"
        verbose_name = _("exported key")
        verbose_name_plural = _("exported keys")
        constraints = [
            models.UniqueConstraint(
                name="django_outbox_encryption_export", fields=["topic", "recipient", "kid"]
            ),
        ]

    def __str__(self) -> str:
        return f"{self.topic} {self.recipient} {self.kid}"


class SubjectKey(models.Model):
    """The key that encrypts one person's data. It is stored encrypted, in the field ``wrapped``.

    The keyring ``subjects`` encrypts it. Erasing the person empties ``wrapped``. The row is never
    deleted, because a missing row means that a key is lost, not that a person was erased.

    A key that replaces another one after a leak has an id with the same first half. Such keys form
    a *family*, and are always erased together.
    """

    id = models.CharField(_("key id"), primary_key=True, max_length=32)
    subject = models.CharField(_("subject"), max_length=255)
    tenant = models.CharField(_("tenant"), max_length=255, blank=True)
    # Rows are found by a hash of subject and tenant, because MySQL's collations ignore case.
    digest = models.CharField(_("digest"), max_length=32)
    # Each further key of a person, after a leak or begin_anew(), has the next number.
    generation = models.PositiveIntegerField(_("generation"), default=0)
    wrapped = models.CharField(_("wrapped key"), max_length=255, blank=True)
    # The ids, separated by spaces, of the keys in the keyring "subjects" that have encrypted this
    # key and may still decrypt it in a backup.
    wrapped_by = models.TextField(_("wrapped by"), blank=True)
    erased_at = models.DateTimeField(_("erased at"), null=True, blank=True)

    class Meta:
        required_db_features = DATABASE_FEATURES
        app_label = "django_outbox_encryption"
        verbose_name = _("subject key")
        verbose_name_plural = _("subject keys")
        default_permissions = ()
        permissions = [("erase_subject", _("Can erase a person"))]
        constraints = [
            models.UniqueConstraint(
                name="django_outbox_encryption_subject", fields=["digest", "generation"]
            ),
        ]

    def __str__(self) -> str:
        return self.subject


class KeyMove(models.Model):
    """A record that ``outbox_reencrypt`` moved values of a field from one person's key to another.

    Older copies of the values still use the old key, so the report of an erasure names it.
    """

    # A hash of the other columns, so that dumps of different ages can be loaded over each other.
    id = models.CharField(primary_key=True, max_length=32)
    old_key = models.CharField(_("old key"), max_length=32)
    new_key = models.CharField(_("new key"), max_length=32)
    field = models.TextField(_("field"))

    class Meta:
        required_db_features = DATABASE_FEATURES
        app_label = "django_outbox_encryption"
        verbose_name = _("key move")
        verbose_name_plural = _("key moves")
        default_permissions = ()
        indexes = [
            models.Index(name="django_outbox_move_old", fields=["old_key"]),
            models.Index(name="django_outbox_move_new", fields=["new_key"]),
        ]

    def __str__(self) -> str:
        return f"{self.field} {self.old_key} {self.new_key}"


class DatabaseAddress(models.Model):
    """An address that this database has had, or that the database it was copied from has had.

    ``outbox_erase --again`` repeats the erasures that the journal records for these addresses.
    """

    label = models.CharField(_("label"), primary_key=True, max_length=32)
    address = models.TextField(_("address"))

    class Meta:
        required_db_features = DATABASE_FEATURES
        app_label = "django_outbox_encryption"
        verbose_name = _("database address")
        verbose_name_plural = _("database addresses")
        default_permissions = ()

    def __str__(self) -> str:
        return self.address
