"""What a settle writes into the table, as plain values and SQL for every database."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from operator import itemgetter
from typing import NamedTuple, assert_never

from django_outbox.batches import (
    Dead,
    Expired,
    Published,
    Released,
    Retry,
    Settlement,
)

#: Characters of ``last_error`` that are kept.
LAST_ERROR_LENGTH = 2000

# What a settle writes, by what became of the messages; the lease ends with each.

PUBLISHED = "status = 'published', published_at = {now}"
RELEASED = "attempts = CASE WHEN attempts > 0 THEN attempts - 1 ELSE 0 END"
EXPIRED = "status = 'discarded', last_error = 'it expired before it was sent'"
#: Beside ``Failed``, whose fields are columns here. An unroutable message gets its attempt back, but for the
#: first: by it the row holds its place in its aggregate. A time from before a requeue, which sets attempts to
#: 0, is written over. In this order: MySQL may read what it has just set.
FAILED = """
last_error = reason,
status = CASE WHEN delay IS NULL THEN 'dead' ELSE 'pending' END,
available_at = CASE WHEN delay IS NULL THEN available_at ELSE {due} END,
unroutable_since = CASE
    WHEN is_charged = 1 THEN unroutable_since
    WHEN attempts > 1 THEN coalesce(unroutable_since, {now})
    ELSE {now}
END,
attempts = CASE WHEN is_charged = 0 AND attempts > 1 THEN attempts - 1 ELSE attempts END
"""


class Failed(NamedTuple):
    """A message whose attempt failed, as a settle writes it."""

    row_id: int
    delay: float | None
    """Seconds until the next attempt; None: there is none, it is dead."""
    reason: str
    is_charged: int
    """1; or 0 where the message is unroutable, which costs it no attempt."""


@dataclass(slots=True)
class Settled:
    """The rows of one settle, by the statement that writes them."""

    published: list[int] = field(default_factory=list)
    released: list[int] = field(default_factory=list)
    expired: list[int] = field(default_factory=list)
    failed: list[Failed] = field(default_factory=list)

    @classmethod
    def of(cls, settlements: Mapping[int, Settlement]) -> Settled:
        """Sort them, in row-id order: rows are locked in one order by everybody."""
        settled = cls()
        for row_id, settlement in sorted(settlements.items(), key=itemgetter(0)):
            match settlement:
                case Published():
                    settled.published.append(row_id)
                case Released():
                    settled.released.append(row_id)
                case Expired():
                    settled.expired.append(row_id)
                case Retry(delay, reason, _, is_charged):
                    seconds = max(delay.total_seconds(), 0.0)
                    failed = Failed(row_id, seconds, _storable(reason), int(is_charged))
                    settled.failed.append(failed)
                case Dead(reason):
                    settled.failed.append(Failed(row_id, None, _storable(reason), 1))
                case _ as never:
                    assert_never(never)
        return settled


def _storable(reason: str) -> str:
    """The reason as a text column takes it: bounded, without NUL and lone surrogates."""
    text = reason[:LAST_ERROR_LENGTH].replace("\x00", "\ufffd")
    return text.encode("utf-8", "replace").decode("utf-8")
