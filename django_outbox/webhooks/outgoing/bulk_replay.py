"""The admin's replay of the events that an endpoint has missed, which runs in resumable steps."""

from __future__ import annotations

from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from django.core.exceptions import ValidationError
from django.db.models import Max
from django.http import HttpRequest, HttpResponse
from django.urls import reverse
from django.utils.translation import gettext, ngettext

from django_outbox.admin.bulk import BulkAction
from django_outbox.databases import database_for, outbox_alias
from django_outbox.databases.clock import as_utc
from django_outbox.deliveries.vendors import store_for
from django_outbox.exceptions import OutboxError
from django_outbox.models import AuditEntry, Delivery
from django_outbox.operations.bulk import Step
from django_outbox.webhooks.outgoing.endpoints import replayable, replaying_to
from django_outbox.webhooks.outgoing.models import Endpoint

if TYPE_CHECKING:
    from django.contrib.admin import ModelAdmin

#: The number of deliveries that one transaction makes due again.
CHUNK = 500
#: The deliveries are counted for the progress bar up to this number.
_COUNTED: Final = 50_000


class BulkReplay(BulkAction):
    """The admin's bulk action that sends a webhook endpoint's missed events again.

    Each chunk commits together with the record of the action's progress.
    """

    def __init__(self, admin: ModelAdmin[Endpoint], request: HttpRequest) -> None:
        super().__init__(admin, request, "webhooks.replay")

    def begin(self, endpoint: Endpoint, period: dict[str, Any]) -> HttpResponse:
        """Start to replay the endpoint's events, and return a redirect.

        It leads to the endpoint's page if the replay is already complete, and otherwise to the
        progress page. ``period`` is the cleaned data of a ``ReplayForm``.

        :raises ValidationError: If the endpoint is disabled, or the period is not valid.
        """
        with replaying_to(endpoint):
            total = replayable(endpoint, **period).order_by()[:_COUNTED].count()
        times = {n: as_utc(period[n]).isoformat() for n in ("since", "until") if period[n]}
        plan = {
            "endpoint": endpoint.pk,
            "times": times,
            "include_delivered": period["include_delivered"],
            "after": 0,
            "last": Delivery.objects.using(outbox_alias()).aggregate(id=Max("id"))["id"] or 0,
            "total": total if total < _COUNTED else 0,
        }
        parts = [f"endpoint {endpoint.pk}", *(f"{name} {time}" for name, time in times.items())]
        return self.start(
            plan,
            ", ".join(parts + ["delivered events too"] * period["include_delivered"]),
            back=self._page_of(endpoint.pk),
            write_admin_log=partial(
                self.admin.log_change, self.request, endpoint, gettext("Replay")
            ),
        )

    def is_permitted(self) -> bool:
        """Return whether the user may view endpoints and has the permission ``operate_endpoint``."""
        may_operate = self.request.user.has_perm("django_outbox_webhooks.operate_endpoint")
        return may_operate and self.admin.has_view_permission(self.request)

    def work(self, step: Step) -> bool:
        """Make the deliveries to replay due again, a chunk at a time, until the step's time is up.

        Return whether the replay is complete. Raise ``OutboxError`` if the endpoint has been
        deleted or disabled.
        """
        endpoint = self.admin.get_object(self.request, str(step.plan["endpoint"]))
        if endpoint is None:
            raise OutboxError(gettext("The endpoint has been deleted."))
        try:
            with replaying_to(endpoint):
                return self._reopen(endpoint, step)
        except ValidationError as error:
            raise OutboxError(" ".join(error.messages)) from None

    def _reopen(self, endpoint: Endpoint, step: Step) -> bool:
        plan, database = step.plan, database_for(outbox_alias())
        times = {name: datetime.fromisoformat(time) for name, time in plan["times"].items()}
        wanted = replayable(endpoint, include_delivered=plan["include_delivered"], **times)
        ordered = wanted.filter(id__lte=plan["last"]).order_by("id").values_list("id", flat=True)

        def reopen(ids: list[int]) -> None:
            with database.transaction():
                changed = store_for().reset(wanted.filter(id__in=ids))
                step.record(changed, after=ids[-1], first=step.plan.get("first", ids[0]))

        while ids := list(ordered.filter(id__gt=step.plan["after"])[:CHUNK]):
            database.retrying(partial(reopen, ids))
            store_for().unblock_after(Delivery.objects.using(database.alias).filter(id__in=ids))
            if len(ids) == CHUNK and not step.seconds_left:
                return False
        return True

    def report(self, entry: AuditEntry) -> str:
        """Return a text that tells the user how many events have been queued."""
        text = ngettext("%(count)d event is queued.", "%(count)d events are queued.", entry.count)
        return text % {"count": entry.count}

    def origin(self, entry: AuditEntry) -> str:
        """Return the path of the endpoint's page."""
        return self._page_of((entry.plan or {})["endpoint"])

    def _page_of(self, pk: int) -> str:
        name = "admin:django_outbox_webhooks_endpoint_change"
        return reverse(name, args=[pk], current_app=self.admin.admin_site.name)
