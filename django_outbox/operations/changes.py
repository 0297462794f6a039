"""What people do to messages: requeue what failed, discard what nobody needs, replay what was published."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import TypeAlias

from django.db.models import Case, F, Q, TextField, Value, When
from django.db.models.functions import Concat, Least

from django_outbox.conf import outbox_settings
from django_outbox.databases import database_for
from django_outbox.databases.clock import DatabaseNow
from django_outbox.models import OutboxMessageQuerySet, Status
from django_outbox.operations.search import Search
from django_outbox.operations.selection import Selection, every_message
from django_outbox.routing import CELERY_TASKS, EVENT_KINDS, Kind

#: Rows a transaction: short enough that relays, which take turns with it, hardly wait.
CHUNK = 1_000
#: Characters of a reason that ``last_error`` keeps.
REASON_LENGTH = 500

#: The messages that an operation is applied to.
Messages: TypeAlias = OutboxMessageQuerySet | Search
#: Called after each chunk with the number of messages looked at so far.
Progress: TypeAlias = Callable[[int], object]


@dataclass(frozen=True, slots=True)
class Changed:
    """What became of the messages that an operation was given. What it left alone is as it was."""

    changed: int = 0
    in_flight: int = 0
    """Left alone: a relay is publishing them."""
    others: int = 0
    """Left alone: not of a kind that the operation takes."""


def requeue(messages: Messages, *, chunk: int = CHUNK, progress: Progress | None = None) -> Changed:
    """Make those of these messages that have failed due now.

    Dead ones become pending again, their attempts forgotten. Those that wait for their next try have
    it now, with the attempts that they have left, and keep their turn within their aggregate.
    ``last_error`` is kept, as the reason why it had failed.
    """
    return _change(messages, _requeue, chunk, progress)


def discard(
    messages: Messages, *, reason: str = "", chunk: int = CHUNK, progress: Progress | None = None
) -> Changed:
    """Discard the dead and the pending ones of these messages; what they blocked goes on.

    The reason is kept, as a line of its own below the last error: write no personal data into it.
    Retention counts from now.
    """
    line = f"discarded: {' '.join(reason.split())[:REASON_LENGTH]}" if reason.strip() else ""
    return _change(messages, lambda rows: _discard(rows, line), chunk, progress)


def replay(messages: Messages, *, chunk: int = CHUNK, progress: Progress | None = None) -> Changed:
    """Make the published ones of these messages pending again, due now, for every consumer.

    They keep their message ids: a consumer that has processed one skips it, as long as its inbox
    remembers. They are sent in their old order, but after what was published meanwhile.
    """
    return _change(messages, _replay, chunk, progress)


def id_chunks(messages: Messages, size: int = CHUNK) -> Iterator[list[int]]:
    """The row ids of the messages in id order, at most ``size`` at a time; no list of all is held.

    Each chunk is read when it is asked for, from where the last one ended: a selection that shrinks
    while it is worked on loses no row.
    """
    if isinstance(messages, Search):
        yield from messages.id_chunks(size)
        return
    last, ordered = 0, messages.order_by("id")
    while ids := list(ordered.filter(id__gt=last).values_list("id", flat=True)[:size]):
        yield ids
        last = ids[-1]


def _change(
    messages: Messages,
    change: Callable[[OutboxMessageQuerySet], int],
    chunk: int,
    progress: Progress | None,
) -> Changed:
    """Apply ``change``, which returns how many rows it changed, to a chunk of rows at a time.

    Each chunk commits on its own: a selection of any size holds no long lock, and what was done stays
    done when it is interrupted. A transaction that the database takes back is run again.
    """
    changed = in_flight = seen = 0
    database = database_for(every_message().db)
    for ids in id_chunks(messages, chunk):
        rows = every_message().filter(id__in=ids)

        def work(rows: OutboxMessageQuerySet = rows) -> tuple[int, int]:
            # Pending rows are locked. Were they passed over by a claim and the transaction taken back,
            # they would come after their successors.
            with database.transaction_between_claims():
                # Not count(): django-mongodb-backend 6 counts with a stage that transactions refuse.
                return change(rows), len(rows.in_flight().values_list("id"))

        changed_now, in_flight_now = database.retrying(work)
        changed, in_flight, seen = changed + changed_now, in_flight + in_flight_now, seen + len(ids)
        if progress is not None:
            progress(seen)
    return Changed(changed, in_flight, seen - changed - in_flight)


# Each UPDATE has the status in its own condition: whatever has become of a row since it was chosen, only one
# of a kind that the operation takes changes.


def _requeue(rows: OutboxMessageQuerySet) -> int:
    # Attempts are what blocks the later ones of an aggregate: without them these could go first. One that is
    # due already stays due since then, and an unroutable one has its full time again.
    time_again = Case(When(unroutable_since__isnull=False, then=DatabaseNow()))
    waiting = rows.retrying().update(
        available_at=Least(F("available_at"), DatabaseNow()), unroutable_since=time_again
    )
    # Relays take what has been due longest. Due since it was written, a message goes before those of its
    # aggregate that have waited behind it.
    due_again = Case(When(aggregate_id="", then=DatabaseNow()), default=F("created_at"))
    return waiting + rows.dead().update(
        status=Status.PENDING,
        attempts=0,
        available_at=due_again,
        unroutable_since=None,
    )


def _discard(rows: OutboxMessageQuerySet, line: str) -> int:
    with_line = Case(
        When(Q(last_error=""), then=Value(line)),
        default=Concat(F("last_error"), Value(f"\n{line}")),
        output_field=TextField(),
    )
    free = rows.not_leased().filter(status__in=(Status.PENDING, Status.DEAD))
    # A lease that is over goes with it: should its relay still come back, it finds the lease lost.
    return free.update(
        status=Status.DISCARDED,
        available_at=DatabaseNow(),
        last_error=with_line if line else F("last_error"),
        lease_token=None,
        lease_expires_at=None,
    )


def _replay(rows: OutboxMessageQuerySet) -> int:
    # By the topic's route as it is today, whoever has published them before.
    routes = outbox_settings().routes
    captured: list[int] = []
    if routes.of_kind(Kind.DEBEZIUM).routes:
        captured = [
            pk
            for pk, topic in rows.published().order_by("id").values_list("id", "topic")
            if (route := routes.route_for(topic)) and route.kind is Kind.DEBEZIUM
        ]
        database_for(rows.db).capture_again(captured)
    by_relay = Case(When(kind=Kind.DEBEZIUM, then=Value(Kind.EVENT.value)), default=F("kind"))
    return len(captured) + rows.published().exclude(id__in=captured).update(
        kind=by_relay,
        status=Status.PENDING,
        attempts=0,
        available_at=DatabaseNow(),
        published_at=None,
        # cancel() and keys must be able to tell that this message has been sent before.
        last_error=Case(
            When(last_error="", then=Value("replayed")),
            default=F("last_error"),
            output_field=TextField(),
        ),
        unroutable_since=None,
    )


@dataclass(frozen=True, slots=True)
class Action:
    """One of the operations, as commands and the admin offer it."""

    name: str
    """Names the command and the permission too: ``requeue_outboxmessage``."""
    run: Callable[..., Changed]
    takes: Q
    """The condition for messages that the action changes, unless they are in flight."""
    statuses: tuple[Status, ...]
    """The statuses that can be selected; the first is the default."""
    is_for_tried: bool = False
    """Whether the action skips pending messages that were never tried."""
    keeps_reason: bool = False
    reruns_tasks: bool = False
    """Whether the action makes a Celery task run a second time: no inbox stops a call."""

    def takes_from(self, selection: Selection) -> Q:
        """``takes`` for a filter's messages. A Celery task runs again only where the filter names it."""
        names_calls = (
            selection.message_ids
            or selection.correlation_id
            or any(pattern.startswith(f"{CELERY_TASKS}.") for pattern in selection.topics)
        )
        if self.reruns_tasks and not names_calls:
            return self.takes & Q(kind__in=EVENT_KINDS)
        return self.takes

    def apply(
        self, messages: Messages, *, reason: str = "", progress: Progress | None = None
    ) -> Changed:
        """Run the action, with one transaction for each chunk of messages."""
        given = {"reason": reason} if self.keeps_reason else {}
        return self.run(messages, progress=progress, **given)


_UNPUBLISHED = (Status.DEAD, Status.PENDING)
REQUEUE = Action(
    "requeue",
    requeue,
    Q(status=Status.DEAD) | Q(status=Status.PENDING, attempts__gt=0),
    _UNPUBLISHED,
    is_for_tried=True,
)
DISCARD = Action("discard", discard, Q(status__in=_UNPUBLISHED), _UNPUBLISHED, keeps_reason=True)
REPLAY = Action(
    "replay", replay, Q(status=Status.PUBLISHED), (Status.PUBLISHED,), reruns_tasks=True
)
