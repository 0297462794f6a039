"""The functions with which a project manages the endpoints of outgoing webhooks.

They use the outbox's database, and take part in the caller's transaction if there is one. Changes
to an endpoint's existing ``Destination`` row are made only after the commit, because relays and
senders would otherwise wait for that row's lock.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from datetime import datetime, timedelta
from functools import partial
from math import inf
from typing import Any, Final, TypedDict, Unpack
from uuid import UUID, uuid4, uuid7

from django.core.exceptions import ValidationError
from django.db.models import Exists, Model, OuterRef, QuerySet
from django.utils.translation import gettext

from django_outbox.databases import database_for, outbox_alias
from django_outbox.databases.clock import DatabaseNow, as_parameter
from django_outbox.databases.lifecycle import create_published
from django_outbox.deliveries.recovery.stages import Stage, in_stage
from django_outbox.deliveries.vendors import store_for
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.encryption.masking import opened_values
from django_outbox.foundation.orm.tenancy import configured, confined_tenant
from django_outbox.foundation.orm.transactions import joined, on_commit
from django_outbox.messages import Message
from django_outbox.models import Delivery, DeliveryQuerySet, Destination, OutboxMessage, Status
from django_outbox.tenants import TENANT_HEADER, current_tenant
from django_outbox.webhooks.outgoing.declarations import Owner, activated
from django_outbox.webhooks.outgoing.models import KIND, Endpoint, EndpointState
from django_outbox.webhooks.outgoing.publisher import new_delivery
from django_outbox.webhooks.outgoing.retirement import begin_succession, is_deleted
from django_outbox.webhooks.outgoing.schedule import Schedule
from django_outbox.webhooks.outgoing.validation import cleaned, keeps_headers, owner_key
from django_outbox.webhooks.signing import new_secret

TEST_TOPIC: Final = "webhook-endpoint.test"
#: The ``kind`` of a test event's row. No relay publishes it, even after a replay.
_TEST_KIND: Final = "webhook_test"
_MOST_OLD_SECRETS: Final = 10
_NO_FAILURES: Final = {"failures": 0, "failing_since": None}


class Options(TypedDict, total=False):
    """The optional keyword arguments of ``create_endpoint``."""

    description: str
    headers: Mapping[str, str] | None
    personal_fields: Sequence[str]
    ordered: bool
    max_concurrency: int
    rate_limit: float | None


class Changes(Options, total=False):
    """The keyword arguments of ``update_endpoint``: the settings of an endpoint that can be
    changed.
    """

    url: str
    topics: Sequence[str]


def create_endpoint(
    *,
    owner: Model | str | int | UUID | Owner,
    url: str,
    topics: Sequence[str],
    secret: str | None = None,
    **options: Unpack[Options],
) -> Endpoint:
    """Create an active endpoint in the active tenant, and return it.

    :param owner: Whose events the endpoint receives: an instance of the ``owner_model`` of event types, the value
        of the owner field for event types without ``owner_model``, or ``TENANT``. It cannot be changed later.
    :param url: Where the requests are sent.
    :param topics: Topics or topic patterns, such as ``["invoice.*"]``. Each must match a webhook event type.
    :param secret: A secret to keep using, in the form ``whsec_…``. By default a new one is generated.
    :param options: ``description``; ``headers``, a dict of up to 20 extra headers for each request, such as
        ``Authorization``; ``personal_fields``, the JSON pointers of the personal fields that the
        endpoint receives, or ``["*"]`` for all; ``ordered``, whether the events of one aggregate are sent in
        order; ``max_concurrency``, 10 by default; and ``rate_limit`` in requests per second.
    :returns: The ``Endpoint``. Show its ``secret`` to the customer.
    :raises ValidationError: If a value is invalid. Its keys are the names of the arguments.
    """
    __traceback_hide__ = True
    _refuse_unknown(options, Options)
    secret = new_secret() if secret is None else secret
    values = cleaned({"owner": owner, "url": url, "topics": topics, "secret": secret, **options})
    if is_deleted(
        key := owner_key(owner)
    ):  # The next owner with this key would inherit the endpoint.
        problem = gettext("The owner has been deleted.")
        raise ValidationError({"owner": ValidationError(problem, code="deleted_owner")})
    begin_succession(key, current_tenant() or "")
    database = store_for().database
    with _transaction(database.alias):
        destination = Destination.objects.using(database.alias).create(kind=KIND, name=uuid4().hex)
        return Endpoint.objects.using(database.alias).create(
            destination=destination, tenant=current_tenant() or "", **values
        )


def endpoints_of(owner: Model | str | int | UUID | Owner) -> QuerySet[Endpoint]:
    """Return the endpoints of one owner in the active tenant, except retired ones.

    Look up the endpoint that a customer asks for in this queryset, so that it cannot be somebody
    else's.

    :param owner: The owner, in the form that was passed to ``create_endpoint``.
    :raises ValidationError: If ``owner`` is not a saved model instance, an id or ``TENANT``, or is
        ``TENANT`` while no tenant is active.
    """
    endpoints = Endpoint.objects.using(outbox_alias()).filter(
        tenant=current_tenant() or "", retired_at=None
    )
    return endpoints.filter(**owner_key(owner)._asdict()).order_by("pk")


def update_endpoint(endpoint: Endpoint, **values: Unpack[Changes]) -> None:
    """Change the ``url``, the ``topics`` or the options that ``create_endpoint`` takes.

    Events that are already waiting go to the new URL, with the new ``personal_fields``, and a new URL
    has the effect of ``retry_now``. New ``topics`` and a new value of ``ordered`` apply only to later events.

    ``headers`` replaces all extra headers. If the URL gets another host or port, or HTTPS becomes HTTP,
    and you do not pass ``headers``, the stored ones are deleted, so that a token never reaches another server.

    :raises ValidationError: If a value is invalid. Nothing is changed then.
    """
    __traceback_hide__ = True
    _refuse_unknown(values, Changes)
    new = cleaned(values)
    with _locked(endpoint) as (row, save):
        old_url = _readable_url(row) if "url" in new else ""
        if is_moved := new.get("url", old_url) != old_url:
            new |= _NO_FAILURES
            if not keeps_headers(old_url, new["url"]):
                new.setdefault("secret_headers", None)
        is_faster = (new.get("rate_limit", row.rate_limit) or inf) > (row.rate_limit or inf)
        if is_moved:  # Until the commit, further requests can fail at the old URL.
            _after_commit(partial(store_for().retry_now, _deliveries(endpoint)))
        if is_moved or is_faster:
            _mark_due(endpoint, ends_wait=True)
        save(**new)


def _readable_url(endpoint: Endpoint) -> str:
    """Return the stored URL, or an empty string if it cannot be decrypted, so that it can still be replaced."""
    try:
        with opened_values():
            rows = Endpoint.objects.using(outbox_alias()).values_list("url", flat=True)
            return str(rows.get(pk=endpoint.pk))
    except EncryptionError:
        return ""


def delete_endpoint(endpoint: Endpoint) -> None:
    """Delete the endpoint and then, after the commit, its deliveries and its logged attempts."""
    refuse_other_tenant(endpoint)
    alias = outbox_alias()
    with _transaction(alias):
        Endpoint.objects.using(alias).filter(pk=endpoint.pk).only("pk").delete()
        _after_commit(partial(Schedule().clean_up, endpoint.pk))


def rotate_secret(
    endpoint: Endpoint, *, overlap: timedelta = timedelta(hours=24), secret: str | None = None
) -> str:
    """Give the endpoint a new secret, and return it.

    :param endpoint: The endpoint.
    :param overlap: How long requests also carry a signature for the previous secret. No older secret stays valid
        for longer, so ``timedelta(0)`` revokes all of them after a leak.
    :param secret: The new secret. By default it is generated.
    :raises ValidationError: If ``secret`` or ``overlap`` is invalid.
    """
    __traceback_hide__ = True
    new = cleaned({"secret": new_secret() if secret is None else secret, "overlap": overlap})
    now = time.time()
    ends = now + overlap.total_seconds()
    with _locked(endpoint) as (row, save):
        old: list[list[Any]] = [[row.secret, ends], *row.old_secrets] if overlap else []
        kept = [[each, min(until, ends)] for each, until in old if until > now]
        save(secret=new["secret"], old_secrets=kept[:_MOST_OLD_SECRETS])
    return str(new["secret"])


def pause_endpoint(endpoint: Endpoint) -> bool:
    """Stop sending to an active endpoint, and let its events wait until it is resumed.

    Return True, or return False and change nothing if the endpoint is paused or disabled.
    """
    return _set_state(endpoint, EndpointState.PAUSED, only_from=[EndpointState.ACTIVE])


def disable_endpoint(endpoint: Endpoint) -> bool:
    """Stop sending to the endpoint, and return False if it was already disabled.

    Unlike during a pause, its events do not wait. They are recorded as missed, and are sent only if
    ``replay_events`` is called.
    """
    allowed = [EndpointState.ACTIVE, EndpointState.PAUSED]
    return _set_state(endpoint, EndpointState.DISABLED, only_from=allowed)


def resume_endpoint(endpoint: Endpoint) -> bool:
    """Make a paused or disabled endpoint active. Return False if it was active already.

    Events that waited during a pause are sent. Events that a disabled endpoint missed need ``replay_events``.
    """
    allowed = [EndpointState.PAUSED, EndpointState.DISABLED]
    return _set_state(endpoint, EndpointState.ACTIVE, only_from=allowed)


def send_test_event(endpoint: Endpoint) -> UUID:
    """Queue a ``webhook-endpoint.test`` event for this endpoint only, and return its id.

    A sender sends it like any other event. The result appears in ``endpoint.attempts``.

    :raises ValidationError: If the endpoint is paused or disabled.
    """
    payload = {"endpoint_id": endpoint.pk}
    message = Message(id=uuid7(), topic=TEST_TOPIC, body=json.dumps(payload))
    with _transaction(outbox_alias()), _sending_to(endpoint, EndpointState.ACTIVE):
        create_published(
            OutboxMessage.objects.using(outbox_alias()),
            message_id=message.id,
            topic=message.topic,
            payload=payload,
            headers={TENANT_HEADER: endpoint.tenant} if endpoint.tenant else {},
            size=len(message.body),
            kind=_TEST_KIND,
        )
        delivery = new_delivery(endpoint.pk, message, is_ordered=False)
        store_for().add(delivery)
    return message.id


def retry_now(endpoint: Endpoint) -> int:
    """Make the events that wait for a retry due at once, and return their number.

    The endpoint also stops waiting after a failure. Each retry counts as an attempt. Events that have
    used all their attempts need ``replay_events``. A paused endpoint gets the events when it is resumed.

    :raises ValidationError: If the endpoint is disabled.
    """
    with _sending_to(endpoint, EndpointState.ACTIVE, EndpointState.PAUSED, ends_wait=True):
        return store_for().retry_now(_deliveries(endpoint))


def resend_event(endpoint: Endpoint, message_id: UUID | str) -> bool:
    """Queue one event to be sent to the endpoint again, under the same id.

    An event that waits for a retry becomes due at once. A paused endpoint gets the event when it is
    resumed.

    :returns: True, or False if the event was never meant for this endpoint, was cancelled by the
        application, or is no longer stored.
    :raises ValidationError: If the endpoint is disabled, or ``message_id`` is not a UUID.
    """
    delivery = _deliveries(endpoint).filter(
        ~in_stage(Delivery, Stage.WITHDRAWN), message_id=message_id
    )
    with _sending_to(endpoint, EndpointState.ACTIVE, EndpointState.PAUSED):
        if store_for().reset(delivery):
            return True
        store_for().retry_now(delivery)
        return bool(delivery.exists())


def replay_events(
    endpoint: Endpoint,
    *,
    since: datetime | None = None,
    until: datetime | None = None,
    include_delivered: bool = False,
) -> int:
    """Queue the events that the endpoint missed in a period for sending, and return their number.

    An event is missed if the endpoint was disabled or all attempts failed. A missed event is kept
    for ``REPLAY_RETENTION``.

    :param endpoint: The endpoint.
    :param since: The start of the period in which the events were published. By default there is no
        limit.
    :param until: The end of that period, exclusive. By default there is no limit.
    :param include_delivered: Also send the delivered events again, if they are still stored.
    :raises ValidationError: If the endpoint is disabled, or the period does not end after it
        starts.
    """
    deliveries = replayable(endpoint, since=since, until=until, include_delivered=include_delivered)
    with replaying_to(endpoint):
        return store_for().reset(deliveries)


def replayable(
    endpoint: Endpoint,
    *,
    since: datetime | None = None,
    until: datetime | None = None,
    include_delivered: bool = False,
) -> QuerySet[Delivery]:
    """Return the deliveries that ``replay_events`` would send with the same arguments."""
    connection = database_for(outbox_alias()).connection
    statuses = [Status.DEAD, *[Status.DONE] * include_delivered]
    deliveries = _deliveries(endpoint).filter(status__in=statuses)
    start, end = (each and as_parameter(each, connection) for each in (since, until))
    if start and end and end <= start:
        problem = gettext("The period must end after it starts.")
        raise ValidationError({"until": ValidationError(problem, code="period")})
    if start:
        deliveries = deliveries.filter(created_at__gte=start, finished_at__gte=start)
    if end:
        deliveries = deliveries.filter(created_at__lt=end)
    return deliveries


def replaying_to(endpoint: Endpoint) -> AbstractContextManager[None]:
    """Return a context manager for code that makes the endpoint's deliveries due again.

    Entering it raises ``ValidationError`` if the endpoint is disabled. After the block has
    succeeded and any open transaction has committed, the sending processes are notified.
    """
    return _sending_to(endpoint, EndpointState.ACTIVE, EndpointState.PAUSED)


def refuse_other_tenant(endpoint: Endpoint) -> None:
    """Raise ``ValidationError`` if the endpoint is in a shared table and not the active tenant's."""
    tenant = confined_tenant(Endpoint) if configured() else None
    if tenant is not None and endpoint.tenant != tenant:
        raise ValidationError(
            gettext("Endpoint %(id)s does not belong to the active tenant."),
            code="tenant",
            params={"id": endpoint.pk},
        )


def _deliveries(endpoint: Endpoint) -> DeliveryQuerySet:
    """Return the endpoint's deliveries whose message is still in the outbox."""
    is_stored = Exists(OutboxMessage.objects.filter(message_id=OuterRef("message_id")))
    return Delivery.objects.using(outbox_alias()).filter(is_stored, destination_id=endpoint.pk)


@contextmanager
def _sending_to(
    endpoint: Endpoint, *states: EndpointState, ends_wait: bool = False
) -> Iterator[None]:
    """Wrap code that queues events for an endpoint, and notify the sending processes afterwards.

    :raises ValidationError: If the endpoint is not in one of ``states``. The block then does not
        run.
    """
    refuse_other_tenant(endpoint)
    rows = Endpoint.objects.using(outbox_alias())
    if database_for(rows.db).is_in_transaction:
        # If it were disabled or deleted now, a sender would wait for the deliveries that the block locks.
        rows = rows.select_for_update()
    state = rows.values_list("state", flat=True).get(pk=endpoint.pk)
    if state not in states:
        raise ValidationError(
            gettext("Endpoint %(id)s is %(state)s. Resume it first."),
            code="state",
            params={"id": endpoint.pk, "state": EndpointState(state).label},
        )
    yield
    _mark_due(endpoint, ends_wait=ends_wait)


def _set_state(endpoint: Endpoint, state: EndpointState, only_from: list[EndpointState]) -> bool:
    with _locked(endpoint) as (row, save):
        if row.state not in only_from:
            return False
        reason = "operator" if state is EndpointState.DISABLED else ""
        # Time without requests must not count as time without success.
        failures = _NO_FAILURES if state is EndpointState.ACTIVE else {}
        save(state=state, disabled_reason=reason, state_changed_at=DatabaseNow(), **failures)
        _mark_due(endpoint, ends_wait=True)
    endpoint.refresh_from_db(using=outbox_alias(), fields=["state_changed_at"])
    return True


def _mark_due(endpoint: Endpoint, *, ends_wait: bool = False) -> None:
    _after_commit(partial(Schedule().mark_due, [endpoint.pk], ends_wait=ends_wait))


def _after_commit(work: Callable[[], object]) -> None:
    """Run the function after the commit, in the tenant that is active now.

    An error is only logged, because the change has been committed and the senders' next scan will notice it.
    """
    tenant = current_tenant()

    def run() -> None:
        with activated(tenant):
            work()

    on_commit(run, using=outbox_alias(), robust=True)


@contextmanager
def _transaction(alias: str) -> Iterator[None]:
    """Open a transaction, or join the caller's, even one that began with ``set_autocommit(False)``."""
    database = database_for(alias)
    with joined(database.connection), database.transaction():
        yield


@contextmanager
def _locked(endpoint: Endpoint) -> Iterator[tuple[Endpoint, Callable[..., None]]]:
    """Lock the endpoint's row in a transaction, and yield ``(row, save)``.

    ``row`` has the current ``state``, ``revision`` and ``rate_limit``. ``save(**values)`` writes these values and
    the next revision to the database, and sets them on ``endpoint`` too.
    """
    refuse_other_tenant(endpoint)
    alias = outbox_alias()
    rows = Endpoint.objects.using(alias).filter(pk=endpoint.pk)
    with _transaction(alias):
        row = rows.select_for_update().only("state", "revision", "rate_limit").get()

        def save(**values: Any) -> None:
            __traceback_hide__ = True
            values["revision"] = row.revision + 1
            rows.update(**values)
            for name, value in values.items():
                setattr(endpoint, name, value)
            endpoint.note_stored(values)

        yield row, save


def _refuse_unknown(given: Any, known: Any) -> None:
    if unknown := sorted(given.keys() - known.__optional_keys__):
        names = ", ".join(sorted(known.__optional_keys__))
        raise TypeError(f"{unknown[0]!r} cannot be set on an endpoint. You can set: {names}.")
