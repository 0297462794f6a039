"""The admins for relay and consumer processes, and for the tables of the inbox."""

from __future__ import annotations

from typing import Any
from uuid import UUID

from django.contrib import admin
from django.db.models import Model, Q, QuerySet
from django.http import HttpRequest
from django.template.loader import render_to_string
from django.utils.html import format_html_join
from django.utils.translation import gettext_lazy as _

from django_outbox.admin.base import CompactAdmin, ReadOnlyAdmin
from django_outbox.conf import outbox_settings
from django_outbox.databases import outbox_alias
from django_outbox.foundation.logs.names import shown_name
from django_outbox.messages import event_identity
from django_outbox.models import (
    AggregateCursor,
    ConsumerProcess,
    ProcessedMessage,
    RelayProcess,
    StoredResponse,
)
from django_outbox.models.processes import relay_label

# Relay processes. Each relay updates its own row every few seconds.


class RelayProcessAdmin(ReadOnlyAdmin[RelayProcess]):
    """The admin that lists the relay processes with their status and message counts."""

    list_display = ("label", "is_at_work", "started_at", "seen_at", "topics", "published", "dead")
    ordering = ("-seen_at",)
    fields = (
        *("name", "is_at_work", "version", "topics", "started_at", "seen_at", "stopped_at"),
        *("published", "failed", "dead", "lost", "open_breakers"),
    )
    readonly_fields = ("is_at_work", "open_breakers")

    def get_queryset(self, request: HttpRequest) -> Any:
        """Return the relays from the primary database, annotated with ``is_alive``."""
        return RelayProcess.objects.using(outbox_alias()).with_is_alive()

    @admin.display(description=_("name"), ordering="name")
    def label(self, relay: RelayProcess) -> str:
        """Return the relay's name, as the dashboard shows it."""
        return relay_label(relay.name)

    @admin.display(description=_("running"), boolean=True)
    def is_at_work(self, relay: Any) -> bool:
        """Return whether the relay was seen within the last minute and has not stopped."""
        return bool(relay.is_alive)

    @admin.display(description=_("open breakers"), empty_value="-")
    def open_breakers(self, relay: RelayProcess) -> str:
        """Return the publishers whose circuit breaker is open, each with the reason."""
        return "; ".join(
            f"{alias}: {each.get('reason', '')}" for alias, each in relay.breakers.items()
        )


class ConsumerProcessAdmin(ReadOnlyAdmin[ConsumerProcess]):
    """The admin that lists the consumer processes with their status and message counts."""

    list_display = ("name", "status", "consumes", "seen_at", "handled", "failed", "last_errors")
    ordering = ("-seen_at",)
    fields = (
        *("name", "status", "problem", "version", "consumes", "started_at", "seen_at"),
        *("stopped_at", "handled", "failed", "last_errors"),
    )
    readonly_fields = ("status", "consumes", "last_errors")

    def get_queryset(self, request: HttpRequest) -> Any:
        """Return the processes from the primary database, annotated with ``is_alive``."""
        return ConsumerProcess.objects.using(outbox_alias()).with_is_alive()

    @admin.display(description=_("status"))
    def status(self, row: ConsumerProcess) -> str:
        """Return a badge that says whether the process is running, disconnected, stopped or killed."""
        from django_outbox.operations.monitoring.flow import process_seen

        context = {"state": process_seen(row).state}
        return render_to_string("admin/django_outbox/process_state.html", context)

    @admin.display(description=_("consumes"))
    def consumes(self, row: ConsumerProcess) -> str:
        """Return the names of the process's queues and consumers."""
        from django_outbox.operations.monitoring.flow import process_seen

        return ", ".join(map(shown_name, process_seen(row).consumes))

    @admin.display(description=_("last errors"), empty_value="-")
    def last_errors(self, row: ConsumerProcess) -> str:
        """Return the last error of each consumer that has failed."""
        from django_outbox.operations.monitoring.flow import process_seen

        process = process_seen(row)
        failed = [each for each in (*process.reports, *process.readers) if each.error]
        errors = dict.fromkeys((each.consumer or each.queue, each.error) for each in failed)
        return format_html_join("", "<div>{}: {}</div>", errors)


# The inbox. Searches use only indexed columns, and response bodies and call outcomes are not shown.


def consumer_names(rows: QuerySet[Any]) -> list[str]:
    """Return the distinct consumer names in ``rows``, using one index lookup per name."""
    names: list[str] = []
    while True:
        after = rows.filter(consumer__gt=names[-1]) if names else rows
        found = after.order_by("consumer").values_list("consumer", flat=True).first()
        if found is None:
            return names
        names.append(found)


class ConsumerFilter(admin.SimpleListFilter):
    """A list filter that offers the consumers registered in this process.

    To see the rows of any other consumer, add ``?consumer=NAME`` to the URL.
    """

    title = _("consumer")
    parameter_name = "consumer"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, str]]:
        """Return a choice for each registered consumer."""
        from django_outbox.consumers.registry import all_consumers

        return [(name, name) for name in sorted({each.name for each in all_consumers()})]

    def has_output(self) -> bool:
        """Keep the filter active if the URL names a consumer, even if no consumer is registered."""
        return super().has_output() or self.value() is not None

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Return the rows of the selected consumer, or all rows if none is selected."""
        name = self.value()
        if not name:
            return queryset
        return queryset.none() if "\x00" in name else queryset.filter(consumer=name)


class ByMessageId[Row: Model](CompactAdmin[Row]):
    """An admin whose search box accepts a message id or the name of a consumer."""

    search_fields = ("message_id",)
    search_help_text = _("Enter a complete message id or the name of a consumer.")

    def get_search_results(
        self, request: HttpRequest, queryset: QuerySet[Any], search_term: str
    ) -> tuple[QuerySet[Any], bool]:
        """Return the rows with this message id if the search term has a UUID, and otherwise the rows
        of the consumer with this exact name.
        """
        term = search_term.strip()
        if not term:
            return queryset, False
        from django_outbox.operations.messages.pasted import readings, uuids_in

        found = uuids_in(term)
        received = _received_ids(readings(term))
        if not found and not (received and queryset.filter(_has_id(queryset, received)).exists()):
            return queryset.filter(consumer__in=readings(term)), False
        # Consumers may also have stored this service's event under an id derived from its source.
        ids = {*found, *(event_identity(outbox_settings().source, it) for it in readings(term))}
        return queryset.filter(_has_id(queryset, ids | received)), False


def _has_id(queryset: QuerySet[Any], ids: set[UUID]) -> Q:
    return Q(consumer__in=consumer_names(queryset.order_by()), message_id__in=ids)


def _received_ids(event_ids: list[str]) -> set[UUID]:
    """Return the ids that consumers would have stored for another service's events with these ids."""
    if not outbox_settings().celery.receive_from:
        return set()
    from django_outbox.operations.messages.received_ids import identities_of, recently_received
    from django_outbox.operations.messages.selection import every_message

    return identities_of(event_ids, recently_received(every_message()))


class ProcessedMessageAdmin(ByMessageId[ProcessedMessage]):
    """The admin that lists the messages that each consumer has processed."""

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
        """Order by processing time, newest first, or by message id when filtering or searching.

        The second ordering uses the index on consumer and message id. It gives almost the same
        result, because a version 7 UUID starts with a timestamp.
        """
        is_of_one = "consumer" in request.GET or request.GET.get("q")
        return ("-message_id",) if is_of_one else ("-processed_at",)


class StoredResponseAdmin(ReadOnlyAdmin[StoredResponse]):
    """The admin for stored responses to idempotent requests.

    It does not show response bodies, headers or idempotency keys.
    """

    list_display = ("id", "method", "status_code", "created_at", "expires_at")
    ordering = ("-expires_at",)
    fields = ("method", "status_code", "created_at", "expires_at", "lease_expires_at")

    def get_queryset(self, request: HttpRequest) -> QuerySet[StoredResponse]:
        """Return the stored responses without loading their bodies or headers."""
        return super().get_queryset(request).defer("body", "headers")


class AggregateCursorAdmin(ReadOnlyAdmin[AggregateCursor]):
    """The admin that shows the latest sequence number per consumer and aggregate.

    Consumers use these numbers to skip stale messages.
    """

    list_display = (
        "aggregate_type",
        "aggregate_id",
        "source",
        "consumer",
        "sequence",
        "accepts_any_sequence",
    )
    ordering = ("consumer", "aggregate_type", "aggregate_id")
    fields = list_display
    search_fields = ("aggregate_id",)
    search_help_text = _("Enter a complete aggregate as type:id.")
    list_filter = (ConsumerFilter,)
    lookups = frozenset({"consumer"})

    def get_search_results(
        self, request: HttpRequest, queryset: QuerySet[AggregateCursor], search_term: str
    ) -> tuple[QuerySet[AggregateCursor], bool]:
        """Return the rows of the aggregate that the search term names as ``type:id``."""
        if not search_term.strip():
            return queryset, False
        from django_outbox.admin.lists import split_aggregate
        from django_outbox.consumers.cursors import of_type
        from django_outbox.operations.messages.pasted import readings

        own = queryset.filter(consumer__in=consumer_names(queryset.order_by()))
        for kind, number in map(split_aggregate, readings(search_term.strip())):
            if (found := own.filter(of_type(kind), aggregate_id=number)).exists():
                return found, False
        return queryset.none(), False
