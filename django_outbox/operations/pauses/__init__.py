"""Pause and resume topics, consumers and queues.

Resuming only sets the pause's end, and relays then restore the rows. An interrupted command
therefore leaves nothing half done, and a pause with an end needs no scheduler.

If a consumer on a broker is paused, its worker stops consuming, so that it holds no message that
the broker could time out. Broadcasting Celery's ``cancel_consumer()`` would not do, because a
restarted worker forgets it.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from shlex import quote
from typing import Final

from django.db import connections

from django_outbox.databases import database_for, outbox_alias
from django_outbox.databases.clock import DatabaseNow, as_moment, as_parameter, as_utc, read_clock
from django_outbox.exceptions import PauseRefused
from django_outbox.foundation.logs.names import with_kind
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.foundation.logs.text import storable_text
from django_outbox.foundation.logs.times import with_zone
from django_outbox.foundation.orm.tenancy import confined_tenant
from django_outbox.models import Pause, PauseKind
from django_outbox.models.paused import delete_pauses
from django_outbox.operations.audit import Actor, audited

__all__ = ["active_pauses", "pause", "resume"]

logger = get_logger("django_outbox.pauses")

#: The maximum number of characters in a name, and in the texts that say who acted and why.
NAME_LENGTH: Final = 255
TEXT_LENGTH: Final = 500
_LONGEST: Final = timedelta(days=3650)


def pause(
    *,
    topic: str | None = None,
    consumer: str | None = None,
    queue: str | None = None,
    by: str | Actor,
    reason: str,
    until: datetime | timedelta | None = None,
) -> Pause:
    """Pause a topic, a consumer or a queue. Running processes obey within a few seconds of the commit.

    Each operator has a pause of their own, and the target is paused until all of them have ended.
    Pausing it again with the same ``by`` replaces your earlier pause, including its end.

    :param topic: A topic or a topic pattern, whose messages are no longer published.
    :param consumer: The name of a consumer, whose handler is no longer called.
    :param queue: The name of a RabbitMQ or Kafka queue, from which no consumer receives any more.
    :param by: Who is pausing, such as a user name.
    :param reason: Why. Other operators see it, so do not include personal data.
    :param until: When the pause ends by itself, as a time or a duration. By default it lasts until ``resume()``.
    :returns: The stored pause.
    :raises TypeError: If not exactly one of ``topic``, ``consumer`` and ``queue`` is given.
    :raises PauseRefused: If the target is unknown or cannot be paused, or another argument is invalid.
    """
    # At the top of the file, this could fail in threads. See docs/decisions/start-up.md.
    from django_outbox.operations.pauses.targets import held_topics

    kind, name = _target(topic=topic, consumer=consumer, queue=queue)
    actor, reason = _actor(by), _text("reason", reason)
    alias = outbox_alias()
    until_utc = _end(until, alias)
    ends_at = until_utc and as_parameter(until_utc, connections[alias])
    topics = " ".join(held_topics(kind, name, alias))
    database, pauses = database_for(alias), Pause.objects.using(alias)

    def write() -> Pause:
        with database.atomic():
            # The row is never changed in place, because relays recognise a changed pause by its new id.
            # The old row comes first, because relays also lock the rows in the order of their ids.
            earlier = pauses_of(kind, name)
            _end_pauses([each for each in earlier if _replaces(each, actor, reason)])
            new = pauses.create(
                kind=kind,
                name=name,
                topics=topics,
                paused_by=actor.name,
                reason=reason,
                ends_at=ends_at,
            )
            return _with_aware_times(pauses.get(pk=new.pk))

    with audited("pause", f"{kind.value} {name}", by=actor, reason=reason) as entry:
        stored = database.retrying(write)
        entry.count = 1
    logger.info(
        "%s paused the %s%s.",
        actor.name,
        with_kind(kind.value, name),
        f" until {with_zone(stored.ends_at)}" if stored.ends_at else "",
        extra={"event": "paused", "target": str(stored)},
    )
    return stored


def resume(
    *,
    topic: str | None = None,
    consumer: str | None = None,
    queue: str | None = None,
    by: str | Actor,
    reason: str = "",
    paused_by: str | Collection[str] = (),
) -> bool:
    """End your pause of a topic, a consumer or a queue. The waiting messages follow in their original order.

    The pauses of other operators stay in force, unless you name them in ``paused_by``.

    :param topic: The topic or pattern, exactly as it was paused.
    :param consumer: The name of the consumer.
    :param queue: The name of the queue.
    :param by: Who is resuming, such as a user name.
    :param reason: Why. Do not include personal data.
    :param paused_by: The other operators whose pauses end too, as ``active_pauses()`` shows them.
    :returns: True if a pause was ended, or False if the target was not paused.
    :raises TypeError: If not exactly one of ``topic``, ``consumer`` and ``queue`` is given.
    :raises PauseRefused: If an argument is invalid, or if only other operators have paused the target.
    """
    kind, name = _target(topic=topic, consumer=consumer, queue=queue)
    actor = _actor(by)
    others = [paused_by] if isinstance(paused_by, str) else paused_by
    names = {_text("paused_by", each) for each in others}
    active = pauses_of(kind, name)
    own = [each for each in active if each.paused_by == actor.name]
    if is_shared := actor == Actor.of_command() and len({each.reason for each in own}) > 1:
        own = [each for each in own if each.reason == " ".join(reason.split())]
    chosen = [each for each in active if each in own or each.paused_by in names]
    if active and not chosen:
        advice = "To end another operator's pause, add"
        if is_shared:
            advice = "To end only your own pause, repeat its --reason. To end others too, add"
        raise PauseRefused(
            "other_operator",
            f"{still_paused_text(active)} {advice} --paused-by {quote(active[0].paused_by)} to the"
            " command, or pass paused_by to resume().",
        )
    return _resume(kind, name, chosen, actor, reason)


def end_pause(shown: Pause, *, by: Actor, reason: str = "") -> bool:
    """End exactly the pause that an operator has been shown. Return False if it has ended already."""
    return _resume(PauseKind(shown.kind), shown.name, [shown], _actor(by), reason)


def _resume(kind: PauseKind, name: str, chosen: Sequence[Pause], actor: Actor, reason: str) -> bool:
    reason = reason and _text("reason", reason)
    database = database_for(outbox_alias())

    def write() -> int:
        with database.atomic():
            return _end_pauses(chosen)

    with audited("resume", f"{kind.value} {name}", by=actor, reason=reason) as entry:
        entry.count = ended = database.retrying(write)
    if not ended:
        return False
    logger.info(
        "%s resumed the %s.",
        actor.name,
        with_kind(kind.value, name),
        extra={"event": "resumed", "target": f"{kind.value} {name}"},
    )
    return True


def pauses_of(kind: str, name: str) -> list[Pause]:
    """Return the active pauses of one topic, consumer or queue."""
    return [each for each in active_pauses() if (each.kind, each.name) == (kind, name)]


def still_paused_text(pauses: Sequence[Pause]) -> str:
    """Return who keeps a target paused, for how long and why."""
    texts = []
    for each in pauses:
        end = with_zone(each.ends_at) if each.ends_at else "it is resumed"
        target = with_kind(each.kind, each.name)
        texts.append(f"The {target} stays paused by {each.paused_by} until {end} ({each.reason}).")
    return " ".join(texts)


def active_pauses() -> list[Pause]:
    """Return the pauses that are in force, oldest first.

    Each has the attributes ``kind``, ``name``, ``paused_by``, ``reason``, ``paused_at`` and ``ends_at``.
    """
    pauses = Pause.objects.using(outbox_alias()).active().order_by("id")
    return [_with_aware_times(each) for each in pauses]


def _with_aware_times(stored: Pause) -> Pause:
    """Make the pause's timestamps timezone-aware, and return the pause.

    If ``USE_TZ`` is off, Django would otherwise mistake the stored UTC values for local time.
    """
    connection = connections[stored._state.db or outbox_alias()]
    stored.paused_at = as_moment(stored.paused_at, connection)
    stored.ends_at = stored.ends_at and as_moment(stored.ends_at, connection)
    return stored


def _replaces(earlier: Pause, actor: Actor, reason: str) -> bool:
    """Return whether a new pause of the same target takes the place of an earlier one."""
    # Several people may run commands under one account, and then only the reason tells them apart.
    is_account = actor == Actor.of_command()
    return earlier.paused_by == actor.name and (not is_account or reason == earlier.reason)


def _end_pauses(chosen: Sequence[Pause]) -> int:
    """End these pauses now, and return how many of them were still active.

    The row of a pause that applies to topics is kept until a relay has made its messages due again.
    Other ended pauses are deleted.
    """
    pauses = Pause.objects.using(outbox_alias())
    ended = sum(pauses.active().filter(pk=each.pk).update(ends_at=DatabaseNow()) for each in chosen)
    over = pauses.filter(topics="", ends_at__lte=DatabaseNow())
    delete_pauses(pauses.db, over.values_list("id", flat=True))
    return ended


def _target(**given: str | None) -> tuple[PauseKind, str]:
    named = [(kind, name) for kind, name in given.items() if name is not None]
    if len(named) != 1 or not isinstance(named[0][1], str):
        raise TypeError("Pass exactly one of topic=, consumer= and queue=, as a string.")
    kind, name = named[0][0], named[0][1].strip()
    if not name or len(name) > NAME_LENGTH or not name.isprintable():
        raise PauseRefused(
            "invalid", f"The {kind} must have 1 to {NAME_LENGTH} printable characters."
        )
    if (tenant := confined_tenant(Pause)) is not None:
        raise PauseRefused(
            "tenant",
            f"A pause applies to all tenants that share the outbox, and not only to {tenant!r}. Pause"
            " and resume while no tenant is active.",
        )
    return PauseKind(kind), name


def _actor(by: str | Actor) -> Actor:
    actor = by if isinstance(by, Actor) else Actor(by)
    return replace(actor, name=_text("by", actor.name))


def _text(argument: str, value: str) -> str:
    if not isinstance(value, str) or not value.strip() or len(value) > TEXT_LENGTH:
        raise PauseRefused(
            "invalid", f"'{argument}' must be a text of 1 to {TEXT_LENGTH} characters."
        )
    return storable_text(" ".join(value.split()))


def _end(until: datetime | timedelta | None, alias: str) -> datetime | None:
    if until is None:
        return None
    if not isinstance(until, datetime | timedelta):
        raise TypeError(f"until must be a datetime or a timedelta, not {type(until).__name__}.")
    now = read_clock(alias)
    try:
        length = until if isinstance(until, timedelta) else as_utc(until) - now
    except OverflowError:
        length = timedelta.max
    if not timedelta(0) < length <= _LONGEST:
        raise PauseRefused(
            "invalid",
            "The end of a pause must be in the future, and within ten years. Leave it out to pause"
            " until somebody resumes.",
        )
    return now + length
