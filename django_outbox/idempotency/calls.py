"""``once_outside``, which keeps a crash or a redelivery from repeating an external request.

``once_outside()`` is a function and not a mode of the consumer, because a handler often makes
several external requests.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from datetime import timedelta
from enum import Enum, auto
from functools import partial
from types import FunctionType, MethodType
from typing import Any, Final
from uuid import UUID, uuid4, uuid5

from django.db import Error as DatabaseError
from django.db import IntegrityError
from django.db.models import F, Model, Q, QuerySet

from django_outbox.conf import outbox_settings
from django_outbox.consumers.inbox import database_answers
from django_outbox.consumers.outages import Requests, current_requests
from django_outbox.context import current_context
from django_outbox.databases import alias_for, database_for
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.mysql_json import is_short
from django_outbox.exceptions import (
    AmbiguousCall,
    CallClosed,
    CallInProgress,
    CallRefused,
    InTransaction,
    MessageInProgress,
    OutcomeUnknown,
    PostponeConsumer,
    PostponeMessage,
)
from django_outbox.foundation.libraries.json_encoder import ExactJSONEncoder
from django_outbox.foundation.logs import class_name
from django_outbox.foundation.logs.text import shortened
from django_outbox.idempotency.call_sites import Site, is_other_request, site_of
from django_outbox.idempotency.sealing import outcome_binding
from django_outbox.messages import Message, original_id
from django_outbox.models import CallState, ExternalCall, ExternalCallQuerySet, ProcessedMessage
from django_outbox.models.encrypted_json import ENCRYPTED, token_in, verify_key
from django_outbox.parts import should_encrypt
from django_outbox.producer.validation import MAX_DEPTH
from django_outbox.tenants import current_tenant, restoring_tenant, scope_of, scoped_id

# Reservations: rows that are committed before the work starts, so that other workers can see it.


_MOST_CONFLICTS = 5


def insert_if_missing[M: Model](rows: QuerySet[M], values: dict[str, Any], remedy: str) -> bool:
    """Insert and commit a row with ``values`` if ``rows`` is empty. Return whether it was inserted.

    If the row has to be inserted while a transaction is open, raise ``InTransaction`` with
    ``remedy`` as its advice.

    If another worker inserts the row first, this function rolls back and does not lock that row.
    Locking it in the same transaction would deadlock on MySQL, where every worker whose insert
    failed already holds a shared lock on the row.
    """

    def insert() -> None:
        with own_transaction(rows.db, remedy):
            rows.model._default_manager.using(rows.db).create(**values)

    # After a conflict, the other row may already be gone again. If that keeps happening, the
    # conflict is with another key.
    conflicts = 0
    while not rows.exists():
        try:
            database_for(rows.db).retrying(insert)
        except IntegrityError:
            conflicts += 1
            if conflicts == _MOST_CONFLICTS:
                raise
        else:
            return True
    return False


@contextmanager
def own_transaction(alias: str, remedy: str) -> Iterator[None]:
    """Open a transaction that commits when the block ends.

    Raise ``InTransaction`` if a transaction is already open, unless a ``TestCase`` opened it.
    ``remedy`` is the advice in that error's message. Raise ``MessageInProgress`` if waiting for a
    row lock times out.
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


# Requests to other systems.
#
# Another system cannot take part in a database transaction. So a reservation is committed before
# the request is made, and the outcome is stored afterwards. If the worker crashes in between, the
# next delivery finds a request with an unknown outcome, and looks it up instead of repeating it.

#: The maximum length of the ``name`` argument of ``once_outside``, which is the size of its column.
MAX_NAME = 100

#: The longest time for which a message is postponed while another worker is making its external
#: request.
ASK_AGAIN = timedelta(seconds=30)
#: How long a worker keeps trying to store the outcome of an external request while the database is
#: down.
_DATABASE_TIMEOUT: Final = timedelta(seconds=30)
#: Explains ``ExternalCall.is_outcome_lost`` in errors.
_TOOK_EFFECT: Final = "the call took effect, and its outcome could not be stored"
#: An outcome that a JSON column would reject or change is stored as JSON text under this key:
#: ``{"$json": "<text>"}``.
_AS_TEXT: Final = "$json"
_USED_TWICE = (
    "The handler has called once_outside() twice with the same name, so the second request was"
    " not made. Give each request its own name. The first request may have been made, so keep"
    " its name for this message, or a requeue will make it again. To retry one request, keep its name"
    " and let the handler fail."
)
_REMEDY = (
    "Declare the consumer with mode='seen', and call once_outside outside of transaction.atomic()."
)


@dataclass(frozen=True, slots=True)
class Found:
    """The result of a ``look_up`` function if the external request took effect.

    :param outcome: The JSON-serializable value for ``once_outside`` to store and return.
    """

    outcome: Any = field(repr=False)


class NotMade(Enum):
    """The result of a ``look_up`` function if the request had no effect and can be made again."""

    NOT_MADE = auto()


NOT_MADE = NotMade.NOT_MADE

#: A function that takes the idempotency key, makes the request and returns a JSON-serializable
#: value.
type Call = Callable[[str], Any]
#: A function that asks the other system about an idempotency key. If it raises, the outcome stays
#: unknown.
type LookUp = Callable[[str], Found | NotMade]


def same_key_again(key: str) -> NotMade:
    """Allow a request with an unknown outcome to be sent again with the same idempotency key.

    Pass this function as ``look_up`` if the other system ignores repeated requests that have the
    same ``Idempotency-Key`` header.

    :param key: The idempotency key, which this function does not use.
    :returns: Always ``NOT_MADE``.
    """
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
    """Make a request to another system once for this message, and return its outcome.

    If the request has already succeeded for this message and consumer, the stored outcome is
    returned and no request is made. Exceptions from ``call`` and ``look_up`` are re-raised. After
    ``CallRefused`` or ``PostponeConsumer``, the next attempt makes the request again. After any other
    exception or a crash, the outcome is unknown, and the next attempt needs ``look_up``.

    :param message: The message that is being handled.
    :param call: A function that makes the request. It receives the key to send as
        ``Idempotency-Key``, and returns a JSON-serializable outcome, which may contain ``NaN`` and
        ``Infinity``. It can raise ``CallRefused`` if the request certainly had no effect.
    :param look_up: A function that is called with the key if the outcome of an earlier request is
        unknown. It returns ``Found(outcome)`` or ``NOT_MADE``.
    :param name: Distinguishes several requests for one message, also those of different consumers. Each
        name has its own key.
    :param lease: How long the request stays reserved before its outcome counts as unknown. It must
        be longer than the request can take.
    :param using: The alias of the database that records the request. By default, the database
        routers choose it.
    :returns: The outcome, after conversion to JSON and back.
    :raises ValueError: ``name`` has more than 100 characters, or ``lease`` is not positive.
    :raises InTransaction: A transaction is open.
    :raises AmbiguousCall: Another request or consumer has already used ``name`` for the message.
    :raises CallClosed: ``find_call()`` has reported the request as not made.
    :raises CallInProgress: Another worker is making the request.
    :raises OutcomeUnknown: An earlier request has an unknown outcome, and no ``look_up`` was given.
    :raises TypeError: The request took effect, but its outcome is not JSON-serializable.
    :raises EncryptionError: The key that encrypts the outcome is unavailable, or the stored
        outcome cannot be decrypted. No request is made.
    :raises django.db.DatabaseError: The database failed. If this happened after the request took
        effect, the error's message says so.
    """
    if len(name) > MAX_NAME:
        raise ValueError(
            f"The name passed to once_outside() must have at most {MAX_NAME} characters."
        )
    if lease <= timedelta(0):
        raise ValueError(
            "The lease passed to once_outside() must be positive, and longer than the call can take."
        )
    alias = using or alias_for(ExternalCall)
    # Two tenants may use the same message id, but their requests need different idempotency keys.
    message_id = scoped_id(
        stored_id(alias, message.identified(), current_context().consumer, name),
        scope_of(current_tenant()),
    )
    original = original_id(message.identified(), outbox_settings().source)
    site = site_of(call) if current_requests.get(None) else None
    reservation = _CallReservation(alias, message_id, original, name, lease, site)
    with _using_key(reservation, call):
        return reservation.make(call, look_up)


@contextmanager
def _using_key(reservation: _CallReservation, call: Call) -> Iterator[None]:
    """Refuse a second request with one key in an attempt. A handler may retry one that has raised."""
    __traceback_hide__ = True
    requests = current_requests.get(Requests())
    used = requests.used_keys
    key = reservation.key
    inputs = _inputs_of(call)
    if key in used or not _are_same(inputs, requests.unknown.get(key, inputs)):
        reservation.note_refusal()
        raise AmbiguousCall(_USED_TWICE)
    used.add(key)
    try:
        yield
    except BaseException as error:
        used.discard(key)
        if not isinstance(error, CallRefused | PostponeMessage):
            requests.unknown[key] = inputs
        raise
    requests.unknown.pop(key, None)


def _inputs_of(call: object) -> list[object]:
    """Return the values that are bound to a function, which tell a loop's next request from a retry."""
    __traceback_hide__ = True
    if isinstance(call, partial):
        return [*_inputs_of(call.func), call.args, call.keywords]
    if isinstance(call, MethodType):
        return [call.__self__]
    if not isinstance(call, FunctionType):
        return []
    inputs: list[object] = [call.__defaults__, call.__kwdefaults__]
    for cell in call.__closure__ or ():
        with suppress(ValueError):  # The variable has no value yet.
            inputs.append(cell.cell_contents)
    return inputs


def _are_same(inputs: list[object], others: list[object]) -> bool:
    __traceback_hide__ = True
    try:
        return inputs == others
    except Exception:  # Some objects, such as arrays, refuse to be compared.
        return False


def ask(look_up: LookUp, key: str) -> Found | NotMade:
    """Return the answer of ``look_up`` for the idempotency key, or raise ``TypeError`` if it is invalid."""
    with _requesting():
        answer = look_up(key)
    if not isinstance(answer, Found | NotMade):
        raise TypeError(
            f"look_up returned {type(answer).__name__}. Return Found(outcome) if the call"
            " took effect, or NOT_MADE if it certainly did not. Otherwise, raise an exception."
        )
    return answer


@contextmanager
def _requesting() -> Iterator[Requests]:
    """Surround a function of the project that contacts the service, and tell the attempt if it fails."""
    requests = current_requests.get(Requests())
    try:
        with restoring_tenant():
            yield requests
    except BaseException:
        requests.has_failed = True
        raise


def stored_id(alias: str, message: Message, consumer: str, name: str) -> UUID:
    """Return the message id under which the external request is recorded.

    This is normally ``message.id``. The request may also be recorded under
    ``message.unbound_id``, an id that does not depend on the event's source. That id is then kept,
    because the other system has already received an idempotency key derived from it.
    """
    unbound = message.unbound_id
    if unbound is None:
        return message.id
    noted = {"consumer": consumer, "message_id": unbound}
    if not ExternalCall.objects.using(alias).filter(**noted, name=name).exists():
        return message.id
    # The call's row has no topic. If the inbox has this id with another topic, the row belongs to a
    # different event.
    inbox = ProcessedMessage.objects.using(alias_for(ProcessedMessage))
    return message.id if inbox.filter(**noted).exclude(topic=message.topic).exists() else unbound


def idempotency_key(message_id: UUID, name: str, repeats: int = 0) -> str:
    """Return the ``Idempotency-Key`` for the columns of an ``ExternalCall`` that have these names."""
    key = uuid5(message_id, name) if name else message_id
    if repeats:
        key = uuid5(key, f"\0repeat {repeats}")  # No name can contain NUL.
    return str(key)


class _CallReservation:
    """One worker's attempt at a ``once_outside`` request: it reserves, makes and records it.

    The reservation is an ``ExternalCall`` row with a lease and this worker's random token.
    """

    def __init__(
        self,
        alias: str,
        message_id: UUID,
        original: UUID,
        name: str,
        lease: timedelta,
        site: Site | None,
    ) -> None:
        self.alias = alias
        self.site = site
        """Where the handler makes the request, or None outside an attempt."""
        self.original_id = None if original == message_id else original
        self.identity: dict[str, Any] = {
            "consumer": current_context().consumer,
            "message_id": message_id,
            "name": name,
        }
        self.repeats = 0
        self.binding = outcome_binding(message_id, name)
        self.encrypts = should_encrypt(outbox_settings().seal_outcomes)
        self.lease = lease
        self.token = uuid4()
        self.took_effect = False
        """Whether the external request is known to have taken effect, even if no outcome is stored.
        """

    @property
    def key(self) -> str:
        return idempotency_key(self.identity["message_id"], self.identity["name"], self.repeats)

    def make(self, call: Call, look_up: LookUp | None) -> Any:
        if self.encrypts:
            verify_key(self.alias)
        found = self._reserve(can_look_up=look_up is not None)
        if found and found.state == CallState.SUCCEEDED:
            return outcome_in(found)
        if found and found.state != CallState.FAILED:  # The outcome is unknown.
            if look_up is None:
                raise OutcomeUnknown(_TOOK_EFFECT if self.took_effect else "")
            answer = self._look_up(look_up)
            if isinstance(answer, Found):
                return self._succeeded(answer.outcome)
            self._renew()
            return self._succeeded(self._call(call, may_repeat=look_up is same_key_again))
        return self._succeeded(self._call(call))

    def note_refusal(self) -> None:
        """Store that this is a second request, because a later attempt may skip the first one."""
        self._rows().update(refused_site=self.site)

    def _refuse_second(self, found: ExternalCall) -> None:
        """Raise ``AmbiguousCall`` if the row is that of another request, in an earlier attempt."""
        if self.site is None or found.state == CallState.FAILED:
            return
        has_outcome = found.state == CallState.SUCCEEDED and not found.is_repeat_due
        is_other = has_outcome and found.site and is_other_request(found.site, self.site)
        if is_other or found.refused_site == self.site:
            raise AmbiguousCall(_USED_TWICE)

    def _look_up(self, look_up: LookUp) -> Found | NotMade:
        try:
            return ask(look_up, self.key)
        except Exception as error:
            self._mark_unknown(error)
            raise

    def _call(self, call: Call, *, may_repeat: bool = False) -> Any:
        try:
            with _requesting() as requests:
                outcome = call(self.key)
            requests.has_succeeded = True
            return outcome
        except (CallRefused, PostponeConsumer) as error:
            if may_repeat:  # This request had no effect, but the one before it may have had one.
                self._mark_unknown(error)
            else:
                self._finish(CallState.FAILED, "")
            raise
        except Exception as error:
            self._mark_unknown(error)
            raise

    def _reserve(self, *, can_look_up: bool) -> Any:
        """Reserve the external request, and return its row as it was before, or None if it is new.

        A request that has succeeded is not reserved, nor is one with an unknown outcome unless
        ``can_look_up`` is true. Raise ``CallInProgress`` if another worker holds the reservation.
        """
        new = {**self.identity, **self._lease(attempts=1), "original_id": self.original_id}
        if not self.identity["name"]:  # A name says which calls are the same request.
            new["site"] = self.site
        other = self._other_consumer()
        # If both have a row, the key has been sent already, and the request must keep it.
        if other is not None and not self._rows().exists():
            raise AmbiguousCall(
                f"The request was not made, because the consumer {other!r} has used its idempotency key"
                " for this message. Give this call of once_outside() its own name. If it is the same"
                " request of a renamed consumer, run manage.py outbox_consumers --merge instead."
            )
        try:
            if insert_if_missing(self._rows(), new, _REMEDY):
                if self._other_consumer() is not None:  # Both have reserved the key at once.
                    self._rows().filter(lease_token=self.token).delete()
                    raise self._in_progress()
                return None
            database = database_for(self.alias)
            return database.retrying(lambda: self._take_over(can_look_up=can_look_up))
        except MessageInProgress:
            raise self._in_progress() from None

    def _take_over(self, *, can_look_up: bool) -> Any:
        """Reserve an external request that was attempted before, and return its row as it was.

        A request that has succeeded is left unchanged, unless a repeat is due. That is a new request,
        so None is returned. One whose outcome is unknown is reserved only if ``can_look_up`` is true.
        Raise ``CallInProgress`` if another worker's lease has not expired.
        """
        is_live = Q(lease_expires_at__gt=DatabaseNow())
        with own_transaction(self.alias, _REMEDY):
            found: Any = self._rows().select_for_update().annotate(is_live=is_live).get()
            if found.state == CallState.RESERVED and found.is_live:
                raise self._in_progress()
            if found.state == CallState.FAILED and found.is_closed:
                raise CallClosed
            self._refuse_second(found)
            is_open = found.state != CallState.SUCCEEDED or found.is_repeat_due
            if is_open and found.site not in (None, self.site):
                # This request stands in for the first one, so a later attempt may come to either.
                self._rows().update(site=None)
            self.repeats = found.repeats
            if found.state == CallState.SUCCEEDED and found.is_repeat_due:
                self.repeats += 1
                self._rows().update(
                    **self._lease(attempts=F("attempts") + 1),
                    repeats=self.repeats,
                    is_repeat_due=False,
                    outcome=None,
                )
                return None
            if found.state == CallState.FAILED:
                self._rows().update(**self._lease(attempts=F("attempts") + 1))
            elif found.state != CallState.SUCCEEDED:
                columns = self._lease() if can_look_up else _no_lease(CallState.UNKNOWN)
                self._rows().update(**columns)
        self.took_effect = found.is_outcome_lost
        return found

    def _other_consumer(self) -> str | None:
        """Return the name of another consumer that has a request with the same key, if there is one."""
        same_key = ExternalCall.objects.using(self.alias).filter(
            message_id=self.identity["message_id"], name=self.identity["name"]
        )
        others = same_key.exclude(consumer=self.identity["consumer"])
        return next(iter(others.values_list("consumer", flat=True)), None)

    def _in_progress(self) -> CallInProgress:
        return CallInProgress(min(self.lease, ASK_AGAIN))

    def _rows(self) -> QuerySet[ExternalCall]:
        return ExternalCall.objects.using(self.alias).filter(**self.identity)

    def _lease(self, **changes: Any) -> dict[str, Any]:
        """Return the column values that reserve the external request for this worker."""
        return {
            "state": CallState.RESERVED,
            "lease_token": self.token,
            "lease_expires_at": DatabaseNow() + self.lease,
            "updated_at": DatabaseNow(),
            **changes,
        }

    def _renew(self) -> None:
        """Renew the lease before the request is made. Raise ``CallInProgress`` if it was lost."""
        held = self._rows().filter(lease_token=self.token)
        if not held.update(**self._lease(attempts=F("attempts") + 1)):
            raise self._in_progress()

    def _mark_unknown(self, error: Exception) -> None:
        kind = class_name(error)
        text = f"{_TOOK_EFFECT}: {kind}" if self.took_effect else kind
        # If this write fails too, the lease expires, which also marks the outcome as unknown.
        with suppress(DatabaseError):
            self._finish(CallState.UNKNOWN, text, is_outcome_lost=self.took_effect)

    def _succeeded(self, outcome: Any) -> Any:
        """Store the outcome, and return it in the form that later deliveries will receive.

        JSON and database errors may quote the outcome. A new error is therefore raised instead,
        outside any ``except`` block, so that Python does not chain it to the original error.
        """
        __traceback_hide__ = True  # The outcome may contain personal data.
        self.took_effect = True
        error: Exception = TypeError(
            "The call was made, but what it returned is not JSON-serializable and cannot be stored."
            " Return only simple values, such as an id."
        )
        if (written := as_json(outcome)) is not None:
            text, read = written
            for stored in self._stored_forms(text, read):
                error_class = self._store(stored)
                if error_class is None:
                    return read
                error = error_class(
                    "The call was made, but the database could not store its outcome. Check that the"
                    " database is available, and return only small values, such as an id."
                )
        self._mark_unknown(error)
        raise error

    def _stored_forms(self, text: str, read: Any) -> list[Any]:
        """Return the values to try to store in the ``outcome`` column, in order of preference.

        ``text`` is the outcome as JSON text, and ``read`` is the same outcome after parsing.
        """
        __traceback_hide__ = True
        if self.encrypts:
            return [self.binding.encrypt(text)]
        return [read, {_AS_TEXT: text}] if _is_plain(read) else [{_AS_TEXT: text}]

    def _store(self, outcome: Any) -> type[DatabaseError] | None:
        """Write the outcome. Return None on success, or the class of the database error.

        The write is retried, because the server may have closed the idle connection during a long
        call, or may be down briefly.
        """
        __traceback_hide__ = True  # A time limit can raise an exception in this frame.
        until = time.monotonic() + _DATABASE_TIMEOUT.total_seconds()
        tries = 2
        while True:
            try:
                with database_for(self.alias).atomic():
                    # Do not check the token. The call took effect, whichever worker holds the
                    # reservation now.
                    self._rows().filter(repeats=self.repeats).exclude(
                        state=CallState.SUCCEEDED
                    ).update(**_ended(CallState.SUCCEEDED, ""), outcome=outcome)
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

    def _finish(self, state: CallState, error: str, *, is_outcome_lost: bool = False) -> None:
        held = self._rows().filter(lease_token=self.token)
        held.update(**_ended(state, shortened(error, 255), is_outcome_lost=is_outcome_lost))


def _ended(state: CallState, error: str, *, is_outcome_lost: bool = False) -> dict[str, Any]:
    """Return the column values that record how an external request has ended."""
    return {**_no_lease(state), "last_error": error, "is_outcome_lost": is_outcome_lost}


def _no_lease(state: CallState) -> dict[str, Any]:
    """Return the column values that set an ``ExternalCall`` row's state and clear its lease."""
    return {
        "state": state,
        "lease_token": None,
        "lease_expires_at": None,
        "updated_at": DatabaseNow(),
    }


def as_json(outcome: Any) -> tuple[str, Any] | None:
    """Return the outcome as ASCII JSON text and as its parsed value, or None if encoding fails."""
    try:
        text = json.dumps(outcome, cls=ExactJSONEncoder)
        return text, json.loads(text)
    except Exception:  # Converting an object to a string can raise any exception.
        return None


def _is_plain(value: Any, levels: int = MAX_DEPTH) -> bool:
    """Return whether the JSON column of every supported database stores this value unchanged.

    PostgreSQL rejects NUL characters and lone surrogates, and turns large floats into integers.
    MariaDB rejects deeply nested values. MySQL rounds integers of more than 64 bits, and long floats.
    """
    match value:
        case None | bool():
            return True
        case str():
            return not any(each == "\0" or "\ud800" <= each <= "\udfff" for each in value)
        case int():
            return -(2**63) <= value < 2**63
        case float():
            return is_short(value)
        case dict():
            members = [*value, *value.values()]
            is_reserved = [*value] in ([_AS_TEXT], [ENCRYPTED])
            return levels > 0 and not is_reserved and _are_plain(members, levels - 1)
        case _:
            return levels > 0 and _are_plain(value, levels - 1)


def _are_plain(values: list[Any], levels: int) -> bool:
    return all(_is_plain(each, levels) for each in values)


def to_stored(outcome: Any) -> Any:
    """Convert a parsed JSON outcome to a form that every supported database stores unchanged."""
    return outcome if _is_plain(outcome) else {_AS_TEXT: json.dumps(outcome)}


def outcome_in(call: ExternalCall) -> Any:
    """Return the stored outcome of a successful external request, decrypting it if necessary."""
    __traceback_hide__ = True
    outcome: Any = call.outcome
    if token := token_in(outcome):
        return json.loads(outcome_binding(call.message_id, call.name).decrypt(token))
    is_text = isinstance(outcome, dict) and [*outcome] == [_AS_TEXT]
    return json.loads(outcome[_AS_TEXT]) if is_text else outcome


# Resolving external calls whose outcome is unknown.


def resolve(
    calls: ExternalCallQuerySet, *, took_effect: bool, outcome: Any = None, reason: str = ""
) -> int:
    """Record an operator's decision on whether external requests took effect.

    Only the requests in ``calls`` whose outcome is unknown are updated, and their number is
    returned.

    A request that took effect is never made again, and later deliveries of its message receive
    ``outcome``. A request that had no effect is made again on the next delivery. ``reason`` is
    stored in ``last_error``, so it must not contain personal data.
    """
    said = "said to have taken effect" if took_effect else "said to have had no effect"
    note = f"{said}: {' '.join(reason.split())}" if reason.strip() else said
    # A worker that was presumed dead can still overwrite a call that is resolved as failed.
    state = CallState.SUCCEEDED if took_effect else CallState.FAILED
    columns = _ended(state, note[:255])
    unresolved = calls.unresolved()
    if not (took_effect and should_encrypt(outbox_settings().seal_outcomes)):
        return unresolved.update(**columns, outcome=to_stored(outcome) if took_effect else None)
    verify_key(calls.db)
    text, resolved = json.dumps(outcome, cls=ExactJSONEncoder), 0
    for pk, message_id, name in list(unresolved.values_list("pk", "message_id", "name")):
        encrypted = outcome_binding(message_id, name).encrypt(text)
        resolved += unresolved.filter(pk=pk).update(**columns, outcome=encrypted)
    return resolved
