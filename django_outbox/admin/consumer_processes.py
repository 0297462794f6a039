"""The read-only admin for consumer processes, each of which updates its own row every few seconds."""

from __future__ import annotations

from typing import Any

from django.contrib import admin
from django.http import HttpRequest
from django.template.loader import render_to_string
from django.utils.html import format_html_join
from django.utils.translation import gettext_lazy as _

from django_outbox.admin.base import ReadOnlyAdmin
from django_outbox.databases import outbox_alias
from django_outbox.models import ConsumerProcess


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

        return ", ".join(process_seen(row).consumes)

    @admin.display(description=_("last errors"), empty_value="-")
    def last_errors(self, row: ConsumerProcess) -> str:
        """Return the last error of each consumer that has failed."""
        from django_outbox.operations.monitoring.flow import process_seen

        failed = [each for each in process_seen(row).reports if each.error]
        errors = dict.fromkeys((each.consumer or each.queue, each.error) for each in failed)
        return format_html_join("", "<div>{}: {}</div>", errors)
