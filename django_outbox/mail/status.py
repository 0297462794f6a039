"""Find and report the mailers whose server refuses every mail.

The circuit breaker does not show this reliably. It closes whenever a connection can be made, and it
opens only after many refusals, which a quiet project may not reach.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from django.utils.translation import gettext as _

from django_outbox.causes import Cause
from django_outbox.conf import outbox_settings
from django_outbox.databases.clock import DatabaseNow
from django_outbox.messages.routing import Kind
from django_outbox.models import OutboxMessage
from django_outbox.operations.advice import advice_for
from django_outbox.operations.diagnoses.base import Button, Diagnosis, Level, Limits
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.monitoring.stats import Stats


def with_refusing_mailers(stats: Stats, alias: str) -> Stats:
    """Add the error of each mailer that has refused mail, and accepted none, for ``ALERT_AGE``."""
    settings = outbox_settings()
    now = DatabaseNow()
    age = settings.alert_age
    errors = {}
    for route in settings.routes.of_kind(Kind.MAIL).routes:
        mails = OutboxMessage.objects.using(alias).filter(topic=route.publisher)
        # A postponed mail is due again soon. That range of the index excludes most of a backlog of events.
        postponed = mails.pending().filter(
            is_paused=False,
            available_at__gt=now - age,
            available_at__lte=now + settings.breaker_cap,
        )
        refused = postponed.filter(last_cause=Cause.MAIL_ACCOUNT.value, created_at__lt=now - age)
        error = refused.order_by("-available_at").values_list("last_error", flat=True).first()
        if error is not None and not mails.published().filter(published_at__gt=now - age).exists():
            errors[route.publisher] = error
    return replace(stats, refusing_mailers=errors)


def mail_refused(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report each mailer whose server refuses every mail, unless ``broker_down()`` does."""
    for topic, error in stats.refusing_mailers.items():
        if topic not in stats.broker_down:
            summary = _("The mail server of '%s' refuses every mail.") % topic
            selection = Selection(topics=(topic,), error=error)
            button = Button(_("View these messages"), selection=selection)
            advice = advice_for(Cause.MAIL_ACCOUNT)
            yield Diagnosis("mail_refused", Level.ERROR, topic, summary, advice, button, error)
