"""``ContextFilter``, for a project's ``LOGGING`` setting."""

from __future__ import annotations

import logging

from django_outbox.context import current_context
from django_outbox.foundation.logs.text import printable


class ContextFilter(logging.Filter):
    """A log filter that adds ``correlation_id``, ``causation_id`` and ``consumer`` to every record.

    The values describe the message that is being handled, and are empty strings if there is none.
    Values that were passed in ``extra`` are kept. The filter never drops a record.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        """Add ``correlation_id``, ``causation_id`` and ``consumer`` if missing, and return True."""
        context = current_context()
        for name in ("correlation_id", "causation_id", "consumer"):
            if not hasattr(record, name):
                setattr(record, name, printable(getattr(context, name)))
        return True
