"""Admin classes without actions: the inbox, stored responses, aggregate cursors, and the relays."""

from __future__ import annotations

from typing import Any
from uuid import UUID

from django.contrib import admin
from django.db.models import Q, QuerySet
from django.http import HttpRequest
from django.utils.translation import gettext_lazy as _

from django_outbox.admin.base import ReadOnlyAdmin, Row
from django_outbox.admin.lists import split_aggregate
from django_outbox.conf import outbox_settings
from django_outbox.consumers.registry import all_consumers
from django_outbox.databases import outbox_alias
from django_outbox.messages import event_identity
from django_outbox.models import (
    AggregateCursor,
    ProcessedMessage,
    RelayProcess,
    StoredResponse,
)

# The relays in the admin, as each describes itself every few seconds.


class RelayProcessAdmin(ReadOnlyAdmin[RelayProcess]):
    """Which relays are at work, since when, and what they have done."""

    list_display = ("name", "is_at_work", "started_at", "seen_at", "topics", "published", "dead")
    ordering = ("-seen_at",)
    fields = (
        *("name", "is_at_work", "version", "topics", "started_at", "seen_at", "stopped_at"),
        *("published", "failed", "dead", "lost", "open_breakers"),
    )
    readonly_fields = ("is_at_work", "open_breakers")

    def get_queryset(self, request: HttpRequest) -> Any:
        """The relays from the primary database, with ``is_alive`` by the database's clock."""
        return RelayProcess.objects.using(outbox_alias()).with_is_alive()

    @admin.display(description=_("running"), boolean=True)
    def is_at_work(self, relay: Any) -> bool:
        """Seen within the last minute, and not stopped."""
        return bool(relay.is_alive)

    @admin.display(description=_("open breakers"), empty_value="-")
    def open_breakers(self, relay: RelayProcess) -> str:
        """The publishers whose broker takes no messages, and why."""
        return "; ".join(
            f"{alias}: {each.get('reason', '')}" for alias, each in relay.breakers.items()
        )


# The inbox in the admin: searched by indexed columns only, shown without bodies and outcomes.


def consumer_names(rows: QuerySet[Any]) -> list[str]:
    """The consumers that have rows, by a skip scan of the index that begins with their names."""
    names: list[str] = []
    while True:
        after = rows.filter(consumer__gt=names[-1]) if names else rows
        found = after.order_by("consumer").values_list("consumer", flat=True).first()
        if found is None:
            return names
        names.append(found)


class ConsumerFilter(admin.SimpleListFilter):
    """By the consumers that this process knows; a search finds those of others too."""

    title = _("consumer")
    parameter_name = "consumer"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, str]]:
        """The names of the registered consumers."""
        return [(name, name) for name in sorted({each.name for each in all_consumers()})]

    def has_output(self) -> bool:
        """Apply the filter also where only the query string names a consumer."""
        return super().has_output() or self.value() is not None

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """The rows of one consumer."""
        name = self.value()
        if not name:
            return queryset
        return queryset.none() if "\x00" in name else queryset.filter(consumer=name)


class ByMessageId(ReadOnlyAdmin[Row]):
    """A search box that takes a message id, or a consumer's name."""

    search_fields = ("message_id",)
    search_help_text = _("Enter a complete message id or the name of a consumer.")

    def get_search_results(
        self, request: HttpRequest, queryset: QuerySet[Any], search_term: str
    ) -> tuple[QuerySet[Any], bool]:
        """By the index of consumer and message id, whatever the consumers are."""
        term = search_term.strip()
        if not term:
            return queryset, False
        try:
            message_id = UUID(term)
        except ValueError:
            return queryset.filter(consumer=term), False
        # An event of this service's own is known to consumers by its source as well.
        ids = {message_id, event_identity(outbox_settings().source, term)}
        names = consumer_names(queryset.order_by())
        return queryset.filter(consumer__in=names, message_id__in=ids), False


class ProcessedMessageAdmin(ByMessageId[ProcessedMessage]):
    """What each consumer has processed."""

    list_display = (
        "message_id",
        "consumer",
        "topic",
        "aggregate_type",
        "aggregate_id",
        "processed_at",
    )
    list_filter = (ConsumerFilter,)
    lookups = frozenset({"consumer"})
    fields = (*list_display, "sequence")

    def get_ordering(self, request: HttpRequest) -> tuple[str, ...]:
        """The last processed first; of one consumer by message id, which the index of both gives.

        Message ids of version 7 begin with the time, so that is much the same.
        """
        is_of_one = "consumer" in request.GET or request.GET.get("q")
        return ("-message_id",) if is_of_one else ("-processed_at",)


class StoredResponseAdmin(ReadOnlyAdmin[StoredResponse]):
    """Answers to idempotent requests: never their bodies, headers or keys."""

    list_display = ("id", "method", "status_code", "created_at", "expires_at")
    ordering = ("-expires_at",)
    fields = ("method", "status_code", "created_at", "expires_at", "lease_expires_at")

    def get_queryset(self, request: HttpRequest) -> QuerySet[StoredResponse]:
        """Without bodies and headers."""
        return super().get_queryset(request).defer("body", "headers")


class AggregateCursorAdmin(ReadOnlyAdmin[AggregateCursor]):
    """How far each aggregate has come, for consumers that drop what is stale."""

    list_display = ("aggregate_type", "aggregate_id", "consumer", "sequence")
    ordering = ("consumer", "aggregate_type", "aggregate_id")
    fields = list_display
    search_fields = ("aggregate_id",)
    search_help_text = _("Enter a complete aggregate as type:id.")
    list_filter = (ConsumerFilter,)
    lookups = frozenset({"consumer"})

    def get_search_results(
        self, request: HttpRequest, queryset: QuerySet[AggregateCursor], search_term: str
    ) -> tuple[QuerySet[AggregateCursor], bool]:
        """By the index of consumer, type and id, whatever the consumers are."""
        if not search_term.strip():
            return queryset, False
        kind, number = split_aggregate(search_term.strip())
        names = consumer_names(queryset.order_by())
        return queryset.filter(
            Q(consumer__in=names), aggregate_type=kind, aggregate_id=number
        ), False
