"""Keep track of the numbers that have arrived in a queue. See docs/decisions/missing-events.md."""

from __future__ import annotations

import json
import secrets
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime
from time import time
from typing import Final, NamedTuple

from django_outbox.context import fitted
from django_outbox.databases import database_for
from django_outbox.messages.counts import Count
from django_outbox.models import WakeUpCount

#: The most runs of one source that a row remembers. Their JSON takes nearly 2 kB.
MOST_RUNS: Final = 40
#: The seconds for which a loss is reported. This is the default retention of the sender's events.
SHOWN_FOR: Final = 7 * 86_400
# The ORM would need longer to build this than the database needs to run it.
_UPDATE: Final = "UPDATE {table} SET sent = %s, arrived = %s, details = %s, sent_at = {now} WHERE job = %s AND sent = %s"


class Gap(NamedTuple):
    """Numbers of a run that have not arrived. The times are seconds since 1970."""

    run: str
    source: str
    first: int
    last: int
    noticed: int
    """When a message said that the broker had confirmed them. While it is 0, they may never have been sent."""
    enqueued_since: int

    def after(self, count: Count, now: float) -> Iterator[Gap]:
        """Yield the parts that this message leaves of the gap. Some of them are empty."""
        if count.run != self.run:
            yield self
            return
        rest = self
        if not self.noticed:
            confirmed = min(self.last, count.confirmed)
            since = min(self.enqueued_since, count.enqueued_since(self.first))
            yield self._replace(last=confirmed, noticed=int(now), enqueued_since=since)
            rest = self._replace(first=max(self.first, confirmed + 1))
        yield rest._replace(last=min(rest.last, count.number - 1))
        yield rest._replace(first=max(rest.first, count.number + 1))


class Loss(NamedTuple):
    """The sum of the gaps of one source that have stayed open, with the time of the latest."""

    source: str
    number: int
    noticed: int
    enqueued_since: int


class Seen:
    """What has arrived in one queue for one tenant. It does no I/O."""

    def __init__(self, text: str | None = None) -> None:
        complete_from, runs, gaps, losses = json.loads(text or "[{},{},[],[]]")
        self.complete_from: dict[str, int] = complete_from
        """For each source, the time after which a run that starts must arrive from its first number."""
        self.runs: dict[str, dict[str, list[int]]] = runs
        """By source, each run's highest number, start, and time of a recent event. The latest comes last."""
        self.gaps = [Gap(*gap) for gap in gaps]
        self.losses = [Loss(*loss) for loss in losses]
        self.losses = [loss for loss in self.losses if time() < loss.noticed + SHOWN_FOR]

    def text(self) -> str:
        """Return the JSON that the constructor takes."""
        parts = [self.complete_from, self.runs, self.gaps, self.losses]
        return json.dumps(parts, separators=(",", ":"))

    def add(self, counts: Iterable[Count], now: float) -> None:
        """Record that these messages have arrived. A repeat changes nothing."""
        for count in counts:
            runs = self.runs.setdefault(count.source, {})
            known = runs.pop(count.run, None) or self._new_run(count)
            if known is None:
                continue
            highest, started, since = known
            recent = count.enqueued_since(count.number - 1) or started // 1000
            runs[count.run] = [max(highest, count.number), started, recent]
            if count.number > highest + 1:
                # Runs that have ended may have lost events too, so go back to the last one that arrived.
                self.gaps.append(
                    Gap(count.run, count.source, highest + 1, count.number - 1, 0, since)
                )
            parts = (part for gap in self.gaps for part in gap.after(count, now))
            self.gaps = [part for part in parts if part.first <= part.last]
            if len(runs) > MOST_RUNS:
                self._forget_run(count.source, next(iter(runs)))

    def _new_run(self, count: Count) -> list[int] | None:
        """Return the entry that an unknown run had before this message, or None if that is unclear."""
        complete_from = self.complete_from.get(count.source, count.started)
        if count.started > complete_from:
            times = (recent for _, _, recent in self.runs[count.source].values())
            earlier = (recent for recent in times if recent * 1000 <= count.started)
            return [0, count.started, max(earlier, default=complete_from // 1000)]
        # Somebody else may have got other messages, unless they must come after this one.
        if count.is_redelivered:
            return None
        self.complete_from.setdefault(count.source, count.sent)
        return [count.number, count.started, 0] if count.is_in_turn else None

    def _forget_run(self, source: str, run: str) -> None:
        _, started, _ = self.runs[source].pop(run)
        self.gaps = [gap for gap in self.gaps if gap.noticed or gap.run != run]
        self.complete_from[source] = max(self.complete_from[source], started)

    def close(self, gap: Gap, *, is_lost: bool) -> None:
        """Stop waiting for the gap's messages, unless some have just arrived."""
        if gap in self.gaps:
            self.gaps.remove(gap)
            if is_lost:
                number = gap.last - gap.first + 1
                self.losses.append(Loss(gap.source, number, gap.noticed, gap.enqueued_since))
                self.losses = merged(self.losses)

    def dismiss(self, loss: Loss) -> None:
        """Forget the loss, unless it has grown since it was read."""
        self.losses = [each for each in self.losses if each != loss]


def merged(losses: Iterable[Loss]) -> list[Loss]:
    """Return one loss for each source."""
    by_source: dict[str, Loss] = {}
    for loss in losses:
        known = by_source.get(loss.source, loss._replace(number=0))
        since = min(known.enqueued_since, loss.enqueued_since)
        noticed = max(known.noticed, loss.noticed)
        by_source[loss.source] = Loss(loss.source, known.number + loss.number, noticed, since)
    return list(by_source.values())


class SeenRow:
    """The row of ``WakeUpCount`` that stores a ``Seen``. Its column ``sent`` is a random version."""

    def __init__(self, alias: str, name: str, uncounted_at: datetime | None = None) -> None:
        """``uncounted_at`` is when a process that does not count may last have read the queue."""
        self._rows = WakeUpCount.objects.using(alias)
        self._name = name
        self._uncounted_at = uncounted_at
        self._version = -1
        self._text: str | None = None

    def write(self, edit: Callable[[Seen], object]) -> Seen:
        """Edit the row. That is one query, unless another process or a restore has changed it."""
        while True:
            seen = Seen(self._text)
            edit(seen)
            text = seen.text()
            version = secrets.randbits(62)
            open_gaps = len(seen.gaps) + len(seen.losses)
            if self._update([version, open_gaps, text, self._name, self._version]):
                self._version = version
                self._text = text
                return seen
            self._load()

    def _update(self, params: list[str | int]) -> bool:
        database = database_for(self._rows.db)
        sql = _UPDATE.format(
            table=database.quote(WakeUpCount._meta.db_table), now=database.dialect.now
        )
        with database.connection.cursor() as cursor:
            cursor.execute(sql, params)
            return bool(cursor.rowcount)

    def _load(self) -> None:
        stored, _ = self._rows.get_or_create(job=self._name)
        seen = Seen(stored.details)
        if self._uncounted_at and stored.sent_at <= self._uncounted_at:
            seen.complete_from = {}
            seen.runs = {}
            seen.gaps = []
        self._version = stored.sent
        self._text = seen.text()


def rows_with_gaps(queue: str, alias: str) -> dict[str, Seen]:
    """Return the queue's rows that have gaps or losses, by name."""
    start = row_name(queue)
    rows = WakeUpCount.objects.using(alias).filter(job__startswith=start, arrived__gt=0)
    # SQLite ignores the case of letters.
    return {row.job: Seen(row.details) for row in rows if row.job.startswith(start)}


def row_name(queue: str, tenant: str | None = None) -> str:
    """Return the name of a tenant's row. Without a tenant, it is the start of all names for the queue."""
    return fitted(f"counts {fitted(queue, 50)!r} {tenant or ''}", 255)
