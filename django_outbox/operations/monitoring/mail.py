"""Find the mailers whose server refuses every mail.

The circuit breaker does not show this reliably. It closes whenever a connection can be made, and it
opens only after many refusals, which a quiet project may not reach.
"""

from __future__ import annotations

from django_outbox.causes import Cause
from django_outbox.conf import outbox_settings
from django_outbox.databases.clock import DatabaseNow
from django_outbox.messages.routing import Kind
from django_outbox.models import OutboxMessage


def refusing_mailers(alias: str) -> dict[str, str]:
    """Return the error of each mailer that has refused mail, and accepted none, for ``ALERT_AGE``.

    The keys are the mailers' topics.
    """
    settings, found = outbox_settings(), {}
    now, age = DatabaseNow(), settings.alert_age
    for route in settings.routes.of_kind(Kind.MAIL).routes:
        mails = OutboxMessage.objects.using(alias).filter(topic=route.publisher)
        # A postponed mail is due again soon. That range of the index excludes most of a backlog of events.
        postponed = mails.pending().filter(
            available_at__gt=now - age, available_at__lte=now + settings.breaker_cap
        )
        refused = postponed.filter(last_cause=Cause.MAIL_ACCOUNT.value, created_at__lt=now - age)
        error = refused.order_by("-available_at").values_list("last_error", flat=True).first()
        if error is not None and not mails.published().filter(published_at__gt=now - age).exists():
            found[route.publisher] = error
    return found
