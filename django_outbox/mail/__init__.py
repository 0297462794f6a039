"""Send e-mail through the outbox, so that a mail commits with the surrounding transaction.

``backend`` stores a mail in the form that ``content`` defines. A relay passes it to ``publisher``, which sends
it through the project's real backend (``mailers``), and ``failures``, ``services`` and ``refusals`` decide
what an answer means. Each mailer has its own relay (``relays``), and ``recipients`` finds mail by an address.
``apps.py`` registers the system ``checks``, and ``status`` for the dashboard.

The names are imported on first use, so that threads can import this package and its modules at once
(docs/decisions/start-up.md).
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from django_outbox.mail.backend import EmailBackend
    from django_outbox.mail.options import UnstorableOption
    from django_outbox.mail.recipients import find_mail, forget_recipient

_HOMES = {
    "EmailBackend": "backend",
    "UnstorableOption": "options",
    "find_mail": "recipients",
    "forget_recipient": "recipients",
}

__all__ = ["EmailBackend", "UnstorableOption", "find_mail", "forget_recipient"]


if not TYPE_CHECKING:  # A type checker would otherwise accept any name.

    def __getattr__(name: str) -> Any:
        if name not in _HOMES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"{__name__}.{_HOMES[name]}"), name)


def __dir__() -> list[str]:
    return sorted([*globals(), *_HOMES])
