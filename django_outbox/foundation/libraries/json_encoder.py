"""The JSON encoder for the project's values. The outbox's migrations refer to it by this path."""

from __future__ import annotations

from datetime import datetime, time
from typing import Any

from django.core.serializers.json import DjangoJSONEncoder


class ExactJSONEncoder(DjangoJSONEncoder):
    """Django's JSON encoder, except that times keep their microseconds.

    A time that Django writes without loss gets the same text, so hashes of that text stay valid.
    """

    def default(self, o: Any) -> Any:
        __traceback_hide__ = True
        text = super().default(o)
        if isinstance(o, datetime | time) and o.microsecond % 1000:
            exact = o.isoformat()
            return exact.removesuffix("+00:00") + "Z" if text.endswith("Z") else exact
        return text
