"""``once_outside``: one call to another system for one message, whatever is killed in between."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from datetime import timedelta
from enum import Enum, auto
from typing import Any, Final, TypeAlias, TypeVar
from uuid import UUID, uuid4, uuid5

from django.core.serializers.json import DjangoJSONEncoder
from django.db import Error as DatabaseError
from django.db import IntegrityError, router
from django.db.models import F, Model, Q, QuerySet

from django_outbox.consumers.inbox import database_answers, inbox_alias
from django_outbox.consumers.registry import all_consumers
from django_outbox.context import current_context
from django_outbox.databases import alias_for, database_for
from django_outbox.databases.clock import DatabaseNow
from django_outbox.error_details import error_summary
from django_outbox.exceptions import (
    CallInProgress,
    CallRefused,
    InTransaction,
    MessageInProgress,
    OutcomeUnknown,
)
from django_outbox.messages import Message
from django_outbox.models import CallState, ExternalCall, ExternalCallQuerySet, ProcessedMessage
from django_outbox.tenants import current_tenant, scoped_id
from django_outbox.text import shortened
from django_outbox.validation import MAX_DEPTH

# Reservations: rows that are committed before the work they announce begins.

M = TypeVar("M", bound=Model)


def insert_if_missing(rows: QuerySet[M], values: dict[str, Any], remedy: str) -> bool:
    """Commit a new row unless ``rows`` holds one already; whether it was new.

    The conflict ends its transaction. Locking the row that was there in the same one deadlocks on
    MySQL, where everybody who lost the race holds a shared lock on it already.
    """
    if rows.exists():
        return False

    def insert() -> None:
        with own_transaction(rows.db, remedy):
            rows.model._default_manager.using(rows.db).create(**values)

    try:
        database_for(rows.db).retrying(insert)
    except IntegrityError:
        return False
    return True


@contextmanager
def own_transaction(alias: str, remedy: str) -> Iterator[None]:
    """A transaction that is committed when the block ends; the one around a ``TestCase`` passes.

    Raises ``InTransaction``, with what to do about it, where another one is open, and
    ``MessageInProgress`` where another worker holds the same row for longer than such a transaction takes.
    """
    database = database_for(alias)
    database.notice_lost_client()
    with ExitStack() as stack:
        try:
            stack.enter_context(database.durable())
        except RuntimeError:
            raise InTransaction(alias, remedy) from None
        stack.enter_context(database.lock_timeout())
        yield


# Calls to other systems: once_outside() makes one call for one message.
#
# Another system is in no transaction of ours, so the call is reserved in a transaction of its own
# before it is made, and its outcome is stored after it. A crash in between is found at the next
# delivery as a call whose outcome is unknown: it is looked up, never simply made again.

#: Characters of a call's name, the size of its column.
MAX_NAME = 100

#: How long a duplicate waits before it asks again for a call that is under way.
_ASK_AGAIN = timedelta(seconds=30)
#: How long the worker that has an outcome waits for a database that is away: nobody else has it.
_DATABASE_TIMEOUT: Final = timedelta(seconds=30)
#: The ``last_error`` of a call that took effect, but whose outcome is not stored.
_TOOK_EFFECT: Final = "the call took effect, and its outcome could not be stored"
#: The only member of what is stored where a database's own JSON would refuse or change the outcome.
_AS_TEXT: Final = "$json"
_REMEDY = (
    "Declare the consumer with mode='seen', and call once_outside outside of transaction.atomic()."
)


@dataclass(frozen=True, slots=True)
class Found:
    """The look-up's answer: the call took effect, and this is its outcome."""

    outcome: Any = field(repr=False)


class NotMade(Enum):
    """The look-up's answer: the call had no effect, so it can be made."""

    NOT_MADE = auto()


NOT_MADE = NotMade.NOT_MADE

#: Takes the key, returns what JSON can hold.
Call: TypeAlias = Callable[[str], Any]
#: Takes the key and asks the other system; what it raises leaves the outcome unknown.
LookUp: TypeAlias = Callable[[str], Found | NotMade]


def same_key_again(key: str) -> NotMade:
    """A look-up for systems that honour the Idempotency-Key: making the call again is safe there."""
    return NOT_MADE


def once_outside(
    message: Message,
    call: Call,
    *,
    look_up: LookUp | None = None,
    name: str = "",
    lease: timedelta = timedelta(minutes=5),
    using: str | None = None,
) -> Any:
    """Make one call to another system because of this message, and return its outcome.

    ``call`` gets the key to send as ``Idempotency-Key``, the message id, and returns what JSON can
    hold (``NaN`` and ``Infinity`` too); a later delivery gets the stored outcome without a call. Where
    a consumer makes several calls for one message, each has a ``name`` and a key of its own. ``lease``
    must be longer than the call can take: after it, the call counts as abandoned.

    Raises ``ValueError`` for a name of more than 100 characters and a lease of no length;
    ``InTransaction``; ``CallInProgress`` while another worker makes the call;
    ``OutcomeUnknown`` where one was started, nobody knows how it ended, and there is no ``look_up``;
    ``TypeError``, or the class of the database's error, where the call took effect and its outcome
    cannot be stored: the row says so. What ``call`` and ``look_up`` raise is raised on.
    """
    if len(name) > MAX_NAME:
        raise ValueError(f"name has more than {MAX_NAME} characters.")
    if lease <= timedelta(0):
        raise ValueError("lease must be longer than the call can take.")
    alias = using or alias_for(ExternalCall)
    # Tenants may use equal message ids, and the other system must not take their calls for one.
    message_id = scoped_id(_stored_id(alias, message.identified(), name), current_tenant())
    return _CallReservation(alias, message_id, name, lease).make(call, look_up)


def _stored_id(alias: str, message: Message, name: str) -> UUID:
    """The message's id; or the one that a row has from before the source was part of ids.

    The other system was sent a key made of it.
    """
    unbound = message.unbound_id
    if unbound is None:
        return message.id
    noted = {"consumer": current_context().consumer, "message_id": unbound}
    if not ExternalCall.objects.using(alias).filter(**noted, name=name).exists():
        return message.id
    # A call has no topic. Where the inbox knows that it was for another one, it was another event's.
    inbox = ProcessedMessage.objects.using(alias_for(ProcessedMessage))
    return message.id if inbox.filter(**noted).exclude(topic=message.topic).exists() else unbound


def idempotency_key(message_id: UUID, name: str) -> str:
    """What the other system is sent as ``Idempotency-Key``, and can be asked for."""
    return str(uuid5(message_id, name) if name else message_id)


class _CallReservation:
    """One worker's lease on one call, fenced by a token."""

    def __init__(self, alias: str, message_id: UUID, name: str, lease: timedelta) -> None:
        self.alias = alias
        self.identity: dict[str, Any] = {
            "consumer": current_context().consumer,
            "message_id": message_id,
            "name": name,
        }
        self.key = idempotency_key(message_id, name)
        self.lease = lease
        self.token = uuid4()
        self.took_effect = False
        """Whether the call is known to have taken effect, though its outcome is not stored."""

    def make(self, call: Call, look_up: LookUp | None) -> Any:
        found = self._reserve(can_look_up=look_up is not None)
        if found and found.state == CallState.SUCCEEDED:
            return _from_stored(found.outcome)
        if found and found.state != CallState.FAILED:  # nobody knows how it ended
            if look_up is None:
                raise OutcomeUnknown(_TOOK_EFFECT if self.took_effect else "")
            answer = self._look_up(look_up)
            if isinstance(answer, Found):
                return self._succeeded(answer.outcome)
            self._renew()
        return self._succeeded(self._call(call))

    def _look_up(self, look_up: LookUp) -> Found | NotMade:
        try:
            answer = look_up(self.key)
            if not isinstance(answer, Found | NotMade):
                raise TypeError(
                    f"look_up returned {type(answer).__name__}. Return Found(outcome) where the call"
                    " took effect, NOT_MADE where it certainly did not, else raise."
                )
            return answer
        except Exception as error:
            self._mark_unknown(error)
            raise

    def _call(self, call: Call) -> Any:
        try:
            return call(self.key)
        except CallRefused:
            self._finish(CallState.FAILED, "")
            raise
        except Exception as error:
            self._mark_unknown(error)
            raise

    def _reserve(self, *, can_look_up: bool) -> Any:
        """Commit the reservation. Returns the row that was there, as it was found; None: there was none.

        Raises ``CallInProgress``.
        """
        new = {**self.identity, **self._lease(attempts=1)}
        try:
            if insert_if_missing(self._rows(), new, _REMEDY):
                return None
            database = database_for(self.alias)
            return database.retrying(lambda: self._take_over(can_look_up=can_look_up))
        except MessageInProgress:
            raise self._in_progress() from None

    def _take_over(self, *, can_look_up: bool) -> Any:
        """Take the lease on a call that was reserved before. Raises ``CallInProgress`` where it is live."""
        is_live = Q(lease_expires_at__gt=DatabaseNow())
        with own_transaction(self.alias, _REMEDY):
            found: Any = self._rows().select_for_update().annotate(is_live=is_live).get()
            if found.state == CallState.RESERVED and found.is_live:
                raise self._in_progress()
            if found.state == CallState.FAILED:
                self._rows().update(**self._lease(attempts=F("attempts") + 1))
            elif found.state != CallState.SUCCEEDED:
                columns = self._lease() if can_look_up else _no_lease(CallState.UNKNOWN)
                self._rows().update(**columns)
        self.took_effect = found.last_error.startswith(_TOOK_EFFECT)
        return found

    def _in_progress(self) -> CallInProgress:
        return CallInProgress(min(self.lease, _ASK_AGAIN))

    def _rows(self) -> QuerySet[ExternalCall]:
        return ExternalCall.objects.using(self.alias).filter(**self.identity)

    def _lease(self, **changes: Any) -> dict[str, Any]:
        """The columns of a call that this worker makes or looks up."""
        return {
            "state": CallState.RESERVED,
            "lease_token": self.token,
            "lease_expires_at": DatabaseNow() + self.lease,
            "updated_at": DatabaseNow(),
            **changes,
        }

    def _renew(self) -> None:
        """Renew the lease for the call itself; whoever lost it meanwhile must not call."""
        held = self._rows().filter(lease_token=self.token)
        if not held.update(
            lease_expires_at=DatabaseNow() + self.lease,
            attempts=F("attempts") + 1,
            updated_at=DatabaseNow(),
        ):
            raise self._in_progress()

    def _mark_unknown(self, error: Exception) -> None:
        kind = error_summary(error)
        # Where this cannot be written either, the lease runs out and says the same.
        with suppress(DatabaseError):
            self._finish(CallState.UNKNOWN, f"{_TOOK_EFFECT}: {kind}" if self.took_effect else kind)

    def _succeeded(self, outcome: Any) -> Any:
        """Store the outcome; returns what a later delivery will be given.

        Errors of json and of the database may quote the outcome. So a new error is raised, outside of
        any ``except`` block, where it would be chained to them.
        """
        __traceback_hide__ = True  # from error reports: the outcome may be personal
        self.took_effect = True
        error: Exception = TypeError(
            "The call was made, but what it returned is not JSON and cannot be stored. Return the"
            " parts that later deliveries need."
        )
        if (written := _as_json(outcome)) is not None:
            text, read = written
            for stored in (read, {_AS_TEXT: text}) if _is_plain(read) else ({_AS_TEXT: text},):
                error_class = self._store(stored)
                if error_class is None:
                    return read
                error = error_class(
                    "The call was made, but the database did not take its outcome. Return only the"
                    " parts that later deliveries need."
                )
        self._mark_unknown(error)
        raise error

    def _store(self, outcome: Any) -> type[DatabaseError] | None:
        """Write the outcome. Where the database does not take it: the class of its error.

        A server may have ended the connection, idle during a long call, or be away for a moment.
        """
        __traceback_hide__ = True  # a time limit may end the wait
        until = time.monotonic() + _DATABASE_TIMEOUT.total_seconds()
        tries = 2
        while True:
            try:
                with database_for(self.alias).atomic():
                    # Not fenced: whoever holds the reservation by now, the call did take effect.
                    self._rows().exclude(state=CallState.SUCCEEDED).update(
                        **_no_lease(CallState.SUCCEEDED), outcome=outcome, last_error=""
                    )
                return None
            except DatabaseError as error:
                error_class = type(error)
            if database_answers(self.alias):
                tries -= 1
            elif time.monotonic() < until:
                time.sleep(1)
            else:
                tries = 0
            if not tries:
                return error_class

    def _finish(self, state: CallState, error: str) -> None:
        held = self._rows().filter(lease_token=self.token)
        held.update(**_no_lease(state), last_error=shortened(error, 255))


def _no_lease(state: CallState) -> dict[str, Any]:
    """The columns of a call without a lease."""
    return {
        "state": state,
        "lease_token": None,
        "lease_expires_at": None,
        "updated_at": DatabaseNow(),
    }


def _as_json(outcome: Any) -> tuple[str, Any] | None:
    """The outcome as JSON in ASCII, and what that is read as; None where it cannot be written."""
    try:
        text = json.dumps(outcome, cls=DjangoJSONEncoder)
        return text, json.loads(text)
    except Exception:  # objects that are written as text may raise anything
        return None


def _is_plain(value: Any, levels: int = MAX_DEPTH) -> bool:
    """Whether the JSON of every database gives this back as it is.

    PostgreSQL refuses NUL characters and halves of surrogate pairs, MariaDB what is nested deeply; MySQL
    rounds numbers of more than 64 bits, and PostgreSQL makes whole numbers of large floats.
    """
    match value:
        case None | bool():
            return True
        case str():
            return not any(each == "\0" or "\ud800" <= each <= "\udfff" for each in value)
        case int():
            return -(2**63) <= value < 2**63
        case float():
            return abs(value) < 2**53
        case dict():
            members = [*value, *value.values()]
            return levels > 0 and [*value] != [_AS_TEXT] and _are_plain(members, levels - 1)
        case _:
            return levels > 0 and _are_plain(value, levels - 1)


def _are_plain(values: list[Any], levels: int) -> bool:
    return all(_is_plain(each, levels) for each in values)


def to_stored(outcome: Any) -> Any:
    """An outcome, read from JSON, as every database keeps it."""
    return outcome if _is_plain(outcome) else {_AS_TEXT: json.dumps(outcome)}


def _from_stored(outcome: Any) -> Any:
    is_text = isinstance(outcome, dict) and [*outcome] == [_AS_TEXT]
    return json.loads(outcome[_AS_TEXT]) if is_text else outcome


# Calls to other systems (``once_outside``) whose outcome nobody knows, and what people say became of them.


def unresolved_calls() -> Iterator[ExternalCallQuerySet]:
    """The unresolved calls of each database that this project's consumers are known to write to."""
    aliases = {alias_for(ExternalCall), *map(inbox_alias, all_consumers())}
    for alias in sorted(aliases):
        if router.allow_migrate_model(alias, ExternalCall):
            # The redundant condition on the state lets the planner use the index.
            states = (CallState.RESERVED, CallState.UNKNOWN)
            yield ExternalCall.objects.using(alias).unresolved().filter(state__in=states)


def resolve(
    calls: ExternalCallQuerySet, *, took_effect: bool, outcome: Any = None, reason: str = ""
) -> int:
    """Say what became of the unresolved ones of these calls; returns how many there were.

    A call that took effect is never made again: later deliveries of its message get the outcome, None where
    nobody knows it. One that had no effect is made again at the next delivery. The reason is kept in
    ``last_error``: write no personal data into it.
    """
    said = "said to have taken effect" if took_effect else "said to have had no effect"
    note = f"{said}: {' '.join(reason.split())}" if reason.strip() else said
    # A worker that was presumed dead can still overwrite a call that is resolved as failed.
    return calls.unresolved().update(
        state=CallState.SUCCEEDED if took_effect else CallState.FAILED,
        outcome=to_stored(outcome) if took_effect else None,
        last_error=note[:255],
        lease_token=None,
        lease_expires_at=None,
        updated_at=DatabaseNow(),
    )
