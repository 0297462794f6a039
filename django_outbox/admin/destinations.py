"""The admin pages that list and remove the consumers and publishers in the ``Destination`` table,
to which deliveries belong.
"""

from __future__ import annotations

from typing import Any
from urllib.parse import urlencode

from django.contrib import admin
from django.db.models import Count, OuterRef, QuerySet, Subquery
from django.db.models.functions import Coalesce
from django.http import HttpRequest
from django.urls import NoReverseMatch, reverse
from django.utils.html import format_html
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_outbox.admin.base import ReadOnlyAdmin
from django_outbox.models import Delivery, Destination, DestinationKind


class DestinationAdmin(ReadOnlyAdmin[Destination]):
    """The admin that lists the consumers and publishers in the ``Destination`` table.

    Removing one requires the permission ``delete_destination``.
    """

    list_display = ("name", "kind", "topics", "dead_letters", "in_the_code")
    ordering = ("kind", "name")
    fields = ("name", "kind", "topics", "dead_letters", "in_the_code", "created_at")
    readonly_fields = ("topics", "dead_letters", "dead_count", "in_the_code", "is_declared")
    extra_pages = (("<int:pk>/remove/", "destination_removal.removal_page", "remove"),)

    def get_queryset(self, request: HttpRequest) -> QuerySet[Destination]:
        """Return the consumers and publishers. Other kinds, such as webhooks, have their own pages."""
        from django_outbox.operations.messages.deliveries import operable_destinations

        dead = Delivery.objects.dead().filter(destination_id=OuterRef("id")).order_by()
        number = dead.values("destination_id").annotate(number=Count("id")).values("number")
        return operable_destinations().annotate(dead_number=Coalesce(Subquery(number), 0))

    def get_list_display(self, request: HttpRequest) -> Any:
        """Return the list's columns, without the link to the removal if the user may not remove."""
        return [self._for(request, each) for each in super().get_list_display(request)]

    def get_fields(self, request: HttpRequest, obj: Destination | None = None) -> Any:
        """Return the fields of a destination's page, as for ``get_list_display()``."""
        return [self._for(request, each) for each in super().get_fields(request, obj)]

    def _for(self, request: HttpRequest, field: Any) -> Any:
        may_view_letters = request.user.has_perm("django_outbox.view_outboxmessage")
        if field == "dead_letters" and not may_view_letters:
            return "dead_count"
        return (
            "is_declared" if field == "in_the_code" and not self.may(request, "delete") else field
        )

    @admin.display(description=gettext_lazy("topic patterns"), empty_value="-")
    def topics(self, destination: Destination) -> str:
        """Return the destination's stored topic patterns, separated by commas."""
        return ", ".join(destination.patterns)

    @admin.display(description=gettext_lazy("dead letters"))
    def dead_count(self, destination: Destination) -> str:
        """Return the number of dead deliveries."""
        return f"{destination.dead_number:,}"  # type: ignore[attr-defined]  # annotated

    @admin.display(description=gettext_lazy("dead letters"))
    def dead_letters(self, destination: Destination) -> str:
        """Return the number of dead deliveries, as a link to them."""
        from django_outbox.operations.dead_letters.deliveries import queue_of

        number = self.dead_count(destination)
        if destination.kind == DestinationKind.UNHANDLED:
            return number
        try:
            page = self._address("outboxmessage_dead_letters")
        except NoReverseMatch:  # This site has no pages for messages.
            return number
        query = urlencode({"queue": queue_of(destination)})
        return format_html('<a href="{}?{}">{}</a>', page, query, number)

    @admin.display(description=gettext_lazy("in the code"))
    def is_declared(self, destination: Destination) -> str:
        """Return a text that says whether the code still declares this destination and its patterns."""
        from django_outbox.operations.stored_consumers import compared

        stored = compared(destination)
        if not stored.is_in_use:
            return _("No.")
        patterns = ", ".join(stored.undeclared_patterns)
        return _("Without %s.") % patterns if patterns else _("Yes")

    @admin.display(description=gettext_lazy("in the code"))
    def in_the_code(self, destination: Destination) -> str:
        """Return ``is_declared()``, with a link to the page that removes what is obsolete."""
        from django_outbox.operations.stored_consumers import compared

        stored, text = compared(destination), self.is_declared(destination)
        if stored.is_in_use and not stored.undeclared_patterns:
            return text
        page = self._address("destination_remove", destination.pk)
        return format_html('{} <a href="{}">{}</a>', text, page, _("Remove…"))

    def _address(self, name: str, *args: int) -> str:
        return reverse(f"admin:django_outbox_{name}", args=args, current_app=self.admin_site.name)
