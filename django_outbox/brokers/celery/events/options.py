"""Refuse a Celery message whose options would be lost, because only its event is stored.

See https://docs.celeryq.dev/en/stable/internals/protocol.html
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from django_outbox.brokers.celery.events.format import ARGS_REPR
from django_outbox.exceptions import MalformedMessage
from django_outbox.messages.received import NotStorableYet

#: The keys of the body's third item, each with the name that callers know it by.
LATER_STEPS: Final = {
    "callbacks": "link",
    "errbacks": "link_error",
    "chain": "chain",
    "chord": "chord",
}
#: How much the sender's clock may be ahead. A relay sends a delayed call when it is due, with its ``eta``.
_CLOCK_SKEW: Final = timedelta(seconds=1)


def refuse_lost_options(headers: Mapping[str, Any], embedded: object, now: datetime) -> None:
    """Raise ``MalformedMessage`` if the call has later steps, has expired, or is not due yet.

    ``embedded`` is the third item of the message's body.
    """
    for key, option in LATER_STEPS.items():
        if isinstance(embedded, Mapping) and embedded.get(key):
            raise MalformedMessage(
                option,
                "is not supported by a consumer task. Call the task without it, and let its handler"
                " start the next step",
            )
    expires = time_in(headers, "expires")
    if expires and expires < now:
        raise MalformedMessage("expires", "has passed, so the task was not run")
    eta = time_in(headers, "eta")
    if eta and eta > now + _CLOCK_SKEW and not _is_retry(headers):
        raise NotStorableYet(
            "countdown or eta",
            "is in the future, and the durable inbox cannot delay a call. Requeue the message once"
            " it is due",
        )


def _is_retry(headers: Mapping[str, Any]) -> bool:
    """Return whether a worker has sent the message again. A postponement does not count in ``retries``."""
    return bool(headers.get("retries")) or headers.get("argsrepr") == ARGS_REPR


def time_in(headers: Mapping[str, Any], name: str) -> datetime | None:
    """Return the time in a header such as ``eta``, or raise ``MalformedMessage``."""
    value = headers.get(name)
    if not value:
        return None
    try:
        time = value if isinstance(value, datetime) else datetime.fromisoformat(value)
    except TypeError, ValueError:
        raise MalformedMessage(name, "is not an ISO 8601 time") from None
    return time if time.tzinfo else time.replace(tzinfo=UTC)  # Celery assumes UTC too.
