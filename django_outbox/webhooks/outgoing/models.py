"""The tables of outgoing webhooks. They are in the outbox's database."""

from __future__ import annotations

from typing import ClassVar, Final

from django.db import models
from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.columns import ExactCharField
from django_outbox.encryption import EncryptedJSONField, EncryptedTextField
from django_outbox.models import DATABASE_FEATURES, Destination
from django_outbox.webhooks.outgoing.revisions import RevisedModel

#: The value of ``Destination.kind`` for endpoints.
KIND: Final = "webhook"


class EndpointState(models.TextChoices):
    """Whether an endpoint receives requests."""

    ACTIVE = "active", _("active")
    PAUSED = "paused", _("paused")
    """The endpoint gets no requests. Its events wait, and are sent when it is resumed."""
    DISABLED = "disabled", _("disabled")
    """The endpoint gets no requests. Its events are recorded as missed, and need a replay to be
    sent.
    """


class Endpoint(RevisedModel):
    """A customer's URL that receives webhooks for the events of one owner, such as an account.

    Create and change endpoints with the functions in ``django_outbox.webhooks``, which validate the values.
    """

    #: The columns to defer if an endpoint has to be loaded without the keyring.
    ENCRYPTED: ClassVar = ("url", "secret", "old_secrets", "secret_headers")

    # Sharing the primary key makes ``Delivery.destination_id`` the id of the endpoint.
    destination = models.OneToOneField(
        Destination,
        primary_key=True,
        on_delete=models.DO_NOTHING,
        db_constraint=False,
        related_name="+",
        editable=False,
        verbose_name=_("id"),
    )
    # Empty if the endpoint belongs to the tenant itself.
    owner = ExactCharField(_("owner"), max_length=255, blank=True)
    # The label of the owner's model, such as "shop.company". Empty for a plain id and for the tenant.
    # It is not a prefix of ``owner``, because an id that a customer chooses could imitate a prefix.
    owner_model = ExactCharField(_("owner model"), max_length=255, blank=True)
    tenant = ExactCharField(_("tenant"), max_length=255, blank=True)
    description = models.CharField(_("description"), max_length=255, blank=True)
    url = EncryptedTextField(_("URL"))
    secret = EncryptedTextField(_("secret"))
    # Pairs of a replaced secret and the Unix time until which it still signs requests.
    old_secrets = EncryptedJSONField(_("old secrets"), default=list, blank=True)
    # The extra headers of requests, by name. No function and no page returns their values.
    secret_headers = EncryptedJSONField(_("headers"), null=True, blank=True, editable=False)
    topics = models.JSONField(_("topics"), default=list)
    personal_fields = models.JSONField(_("granted personal fields"), default=list, blank=True)
    ordered = models.BooleanField(_("ordered"), default=False)
    max_concurrency = models.PositiveSmallIntegerField(_("concurrency limit"), default=10)
    rate_limit = models.FloatField(_("rate limit"), null=True, blank=True)
    state = models.CharField(
        _("state"), max_length=10, choices=EndpointState, default=EndpointState.ACTIVE
    )
    disabled_reason = models.CharField(_("disabled because"), max_length=20, blank=True)
    state_changed_at = models.DateTimeField(_("state changed at"), db_default=DatabaseNow())
    # Increased by every change, so that a sender notices when it has to read the row again.
    revision = models.PositiveIntegerField(_("revision"), default=0, editable=False)
    created_at = models.DateTimeField(_("created at"), db_default=DatabaseNow())
    # Set when the owner or the tenant is deleted. Events that were enqueued later do not reach the endpoint.
    retired_at = models.DateTimeField(_("retired at"), null=True, blank=True, editable=False)

    # The failed attempts since the last success, and the time of the first of them.
    failures = models.PositiveIntegerField(_("failures in a row"), default=0)
    failing_since = models.DateTimeField(_("failing since"), null=True, blank=True)
    # Set once the failures have lasted for FAILING_AFTER.
    is_failing = models.BooleanField(_("failing"), default=False)
    last_error = models.CharField(_("last error"), max_length=100, blank=True)
    # The code of ``last_error``: "request_failed" or "unreadable". The next success clears both.
    last_cause = models.CharField(
        max_length=20, blank=True, default="", db_default="", editable=False
    )

    class Meta:
        required_db_features = DATABASE_FEATURES
        verbose_name = _("webhook endpoint")
        verbose_name_plural = _("webhook endpoints")
        permissions = [
            ("operate_endpoint", "Can pause, enable, test and replay webhook endpoints"),
            ("reveal_endpoint", "Can see and rotate the secrets of webhook endpoints"),
            ("grant_endpoint", "Can grant personal fields to webhook endpoints"),
        ]
        indexes = [
            models.Index(name="django_outbox_endpoint_owner", fields=["owner", "tenant"]),
        ]

    def __str__(self) -> str:
        return gettext("Endpoint %(id)s") % {"id": self.pk}

    @property
    def header_names(self) -> list[str]:
        """The sorted names of the extra headers that are sent to this endpoint."""
        return sorted(self.secret_headers or ())


class OwnerDeletion(models.Model):
    """A record that an owner was deleted. Endpoints that are created later get none of its events."""

    id = models.BigAutoField(primary_key=True)
    owner = ExactCharField(_("owner"), max_length=255, blank=True)
    owner_model = ExactCharField(_("owner model"), max_length=255, blank=True)
    # NULL if all tenants may share the owner's table.
    tenant = ExactCharField(_("tenant"), max_length=255, null=True, blank=True)  # type: ignore[misc]  # the class is typed as NOT NULL
    deleted_at = models.DateTimeField(_("deleted at"), db_index=True)

    class Meta:
        required_db_features = DATABASE_FEATURES
        default_permissions = ()
        indexes = [models.Index(name="django_outbox_deletion_owner", fields=["owner"])]

    def __str__(self) -> str:
        return f"{self.owner_model} {self.owner}".strip()


class Attempt(models.Model):
    """A log entry for one HTTP request to a webhook endpoint, and its result."""

    id = models.BigAutoField(primary_key=True)
    endpoint = models.ForeignKey(
        Endpoint,
        on_delete=models.DO_NOTHING,
        db_constraint=False,
        db_index=False,
        related_name="attempts",
        verbose_name=_("endpoint"),
    )
    message_id = models.UUIDField(_("message id"), db_index=True)
    topic = models.CharField(_("topic"), max_length=255)
    number = models.PositiveSmallIntegerField(_("attempt"))
    started_at = models.DateTimeField(_("started at"), db_index=True)
    duration = models.FloatField(_("duration in seconds"))
    status_code = models.PositiveSmallIntegerField(_("status"), null=True, blank=True)
    # The class of the error, such as "timeout". It is empty for a success.
    error = models.CharField(_("error"), max_length=20, blank=True)
    # NULL unless RESPONSE_BYTES is set.
    response = EncryptedTextField(_("response"), null=True, blank=True)

    class Meta:
        required_db_features = DATABASE_FEATURES
        verbose_name = _("webhook attempt")
        verbose_name_plural = _("webhook attempts")
        default_permissions = ("view",)
        indexes = [models.Index(name="django_outbox_attempt_endpoint", fields=["endpoint", "id"])]

    def __str__(self) -> str:
        return f"{self.topic} {self.message_id} #{self.number}"


class DeclaredEvent(models.Model):
    """A record that an event type was decorated with ``@webhook_event`` when ``migrate`` last ran.

    It tells a relay that still runs older code to leave such events to a newer relay.
    """

    id = models.BigAutoField(primary_key=True)
    topic = ExactCharField(_("topic"), max_length=255)
    version = models.PositiveSmallIntegerField(_("schema version"))

    class Meta:
        required_db_features = DATABASE_FEATURES
        default_permissions = ()

    def __str__(self) -> str:
        return f"{self.topic} {self.version}"
