"""The system checks of outgoing webhooks."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

from django.conf import settings as django_settings
from django.core import checks
from django.db import DatabaseError, connections, router, transaction

from django_outbox import conf
from django_outbox.databases import outbox_alias
from django_outbox.databases.features import uses_sql
from django_outbox.event_types.registry import all_event_types
from django_outbox.messages.routing import Kind
from django_outbox.models import Delivery
from django_outbox.webhooks.conf import settings_problems, webhook_settings
from django_outbox.webhooks.outgoing.declarations import (
    TENANT,
    declaration_of,
    declared_events,
    declared_owners,
    webhook_topics,
)
from django_outbox.webhooks.outgoing.health_events import TOPICS
from django_outbox.webhooks.outgoing.models import Endpoint
from django_outbox.webhooks.outgoing.payloads import useless_grants
from django_outbox.webhooks.outgoing.publisher import BACKEND, webhook_publishers
from django_outbox.webhooks.outgoing.retirement import orphaned_endpoints


def register() -> None:
    """Register the checks with Django."""
    checks.register(check_sending, "django_outbox")
    checks.register(check_address_policy, "django_outbox", deploy=True)
    checks.register(check_endpoints, checks.Tags.database)


def check_sending(**kwargs: Any) -> list[checks.CheckMessage]:
    """Check that the events declared with ``@webhook_event`` can reach their endpoints.

    Nothing is reported while ``OUTBOX`` or ``OUTBOX_WEBHOOKS`` is invalid. Other checks report
    that.
    """
    if conf.settings_problems() or settings_problems():
        return []
    return [
        *_declarations(),
        *_plain_ids(),
        *_versions(),
        *(_sending() if webhook_publishers() else ()),
    ]


def check_address_policy(**kwargs: Any) -> list[checks.CheckMessage]:
    """Warn if webhooks may be sent over plain HTTP, to loopback or to a cloud's metadata service.

    This is a deployment check. It applies only if a webhook publisher is configured.
    """
    if conf.settings_problems() or settings_problems() or not webhook_publishers():
        return []
    settings = webhook_settings()
    sensitive = ("127.0.0.1", "::1", "169.254.169.254")
    if not (settings.allow_http or any(map(settings.address_policy.allows, sensitive))):
        return []
    return [
        checks.Warning(
            "OUTBOX_WEBHOOKS lets endpoints use plain HTTP, loopback addresses or the metadata service.",
            hint="In production, leave out ALLOW_HTTP, and list only the networks of real receivers in"
            " ALLOWED_NETWORKS.",
            id="django_outbox_webhooks.W003",
        )
    ]


def check_endpoints(
    *, databases: Sequence[str] | None = None, **kwargs: Any
) -> list[checks.CheckMessage]:
    """Warn about stored endpoints whose owner or tenant is gone, or whose grants match no field."""
    if conf.settings_problems() or settings_problems() or not webhook_publishers():
        return []
    found: list[checks.CheckMessage] = []
    for alias in databases or ():
        if uses_sql(connections[alias]) and router.allow_migrate_model(alias, Endpoint):
            # migrate runs this check before it has created the tables and columns.
            with suppress(DatabaseError), transaction.atomic(using=alias):
                found += _stored_endpoints(alias)
    return found


def _stored_endpoints(alias: str) -> Iterator[checks.CheckMessage]:
    if orphans := [each.pk for each in orphaned_endpoints(alias)]:
        yield checks.Warning(
            f"The owner or tenant of these webhook endpoints in the database {alias!r} does not exist:"
            f" {_listed(orphans)}. A new owner or tenant with the same key would inherit them.",
            hint="Pass each of django_outbox.webhooks.orphaned_endpoints() to delete_endpoint(). If you have"
            " renamed the owner's model, update Endpoint.owner_model instead.",
            id="django_outbox_webhooks.W008",
        )
    rows = Endpoint.objects.using(alias).filter(retired_at=None).order_by("pk")
    ids_by_grant = defaultdict(list)
    for pk, grants in rows.values_list("pk", "personal_fields"):
        for grant in grants:
            ids_by_grant[grant].append(pk)
    for grant in useless_grants(list(ids_by_grant)):
        yield checks.Warning(
            f"The grant {grant!r} matches no field of a webhook event, so it grants nothing to these endpoints"
            f" in the database {alias!r}: {_listed(ids_by_grant[grant])}.",
            hint="Correct or remove it with update_endpoint(personal_fields=…), or in the admin.",
            id="django_outbox_webhooks.W009",
        )


def _listed(ids: Sequence[int], most: int = 20) -> str:
    rest = f" and {len(ids) - most:,} more" if len(ids) > most else ""
    return ", ".join(map(str, ids[:most])) + rest


def _versions() -> Iterator[checks.CheckMessage]:
    declared = declared_events()
    for each in all_event_types():
        older = [
            version for topic, version in declared if topic == each.topic and version < each.version
        ]
        if older and (each.topic, each.version) not in declared:
            yield checks.Error(
                f"Version {max(older)} of the event type {each.topic!r} is sent as a webhook, but version"
                f" {each.version} is not. Endpoints get no event that is enqueued in version {each.version}.",
                hint="Add @webhook_event to the new version too. If customers must not get it, silence this"
                " check.",
                id="django_outbox_webhooks.E007",
            )
        elif older and _kind_of_owner(each.topic, max(older)) != _kind_of_owner(
            each.topic, each.version
        ):
            yield checks.Error(
                f"The owner of the event type {each.topic!r} is {_kind_of_owner(each.topic, max(older))} in"
                f" version {max(older)}, but {_kind_of_owner(each.topic, each.version)} in version"
                f" {each.version}. An endpoint gets the events of only one of these versions.",
                hint="Give both versions the same kind of owner, and update Endpoint.owner_model in a data"
                " migration. If the versions are meant for different endpoints, silence this check.",
                id="django_outbox_webhooks.E010",
            )


def _kind_of_owner(topic: str, version: int) -> str:
    owner, model = declaration_of(topic, version)
    return "the tenant" if owner is TENANT else model or "a plain id"


def _declarations() -> Iterator[checks.CheckMessage]:
    routes, publishers = conf.outbox_settings().routes, set(webhook_publishers())
    for topic in webhook_topics():
        route = routes.route_for(topic)
        if route is None and not publishers:
            continue  # enqueue() refuses this topic, so the event type only describes received events.
        if route is None or route.kind is not Kind.EVENT or publishers.isdisjoint(route.publishers):
            yield checks.Error(
                f"The event type {topic!r} has opted in to webhooks, but no relay passes it to the webhook"
                " publisher, so no endpoint receives it.",
                hint=f"Add a publisher with the backend {BACKEND!r} to OUTBOX['PUBLISHERS'], and name it in"
                " the topic's route. If another service sends these webhooks, silence this check.",
                id="django_outbox_webhooks.E005",
            )
    owners = {each.owner for each in declared_owners()}
    if TENANT in owners and not getattr(django_settings, "OUTBOX_TENANTS", None):
        yield checks.Error(
            "An event type has @webhook_event(owner=TENANT), but OUTBOX_TENANTS is not set, so its events"
            " have no owner.",
            hint="Set OUTBOX_TENANTS, or name a field of the payload as the owner.",
            id="django_outbox_webhooks.E003",
        )


def _plain_ids() -> Iterator[checks.CheckMessage]:
    """Refuse plain ids that seem to identify different things, because they can collide."""
    declared = declared_events()
    examples: dict[tuple[str, ...], str] = {}
    for each in all_event_types():
        if (each.topic, each.version) not in declared:
            continue
        owner, model = declaration_of(each.topic, each.version)
        if isinstance(owner, str) and not model and not each.sensitive_fields.is_uuid(owner):
            examples.setdefault(_identified_by(each.topic, owner), f"{owner} in {each.topic!r}")
    shortest = min(examples, key=len, default=())
    if any(path[len(path) - len(shortest) :] != shortest for path in examples):
        yield checks.Error(
            f"Webhook event types name different owners ({', '.join(examples.values())}), and no"
            " owner_model. An event would reach the endpoints of another owner that has the same id.",
            hint="Add owner_model to @webhook_event for every kind of owner that is a model. If such an"
            " owner already has endpoints, set their Endpoint.owner_model to the same label in a data"
            " migration. If the ids cannot collide, silence this check.",
            id="django_outbox_webhooks.E006",
        )


def _identified_by(topic: str, pointer: str) -> tuple[str, ...]:
    """Return the path of the thing whose id a field holds.

    It is ``("account",)`` for ``/account_id``, ``/accountId``, ``/account/id``, and ``/id`` in ``account.closed``.
    """
    path = re.sub(r"[/_-](id|pk)$|I[dD]$", "", pointer).split("/")[1:] or topic.split(".")[:-1]
    return tuple(re.sub("[_-]", "", step).lower() for step in path or [topic])


def _sending() -> Iterator[checks.CheckMessage]:
    settings, alias = webhook_settings(), outbox_alias()
    if alias in connections and (
        not uses_sql(connections[alias])
        or router.allow_migrate_model(alias, Endpoint)
        != router.allow_migrate_model(alias, Delivery)
    ):
        yield checks.Error(
            f"The tables of outgoing webhooks must be beside the outbox in the database {alias!r}, which must"
            " be PostgreSQL, MySQL, MariaDB or SQLite.",
            hint="Route the app django_outbox_webhooks like django_outbox. With django-tenants, list both in"
            " SHARED_APPS or both in TENANT_APPS.",
            id="django_outbox_webhooks.E004",
        )
    routes = conf.outbox_settings().routes
    if settings.health_events and not all(map(routes.route_for, TOPICS.values())):
        yield checks.Warning(
            "No route matches 'webhook-endpoint.*', so the events about failing, disabled and recovered"
            " endpoints cannot be enqueued.",
            hint="Add a route to OUTBOX['ROUTES'], or set OUTBOX_WEBHOOKS['HEALTH_EVENTS'] to False.",
            id="django_outbox_webhooks.W002",
        )
