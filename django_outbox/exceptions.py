"""The exceptions of django_outbox. Each cause has its own class.

An error message names the setting, field or topic that is wrong and says how to fix it. This
package never puts a value from a payload into it. The exceptions that your own code raises, such as
``RejectMessage``, contain the text that you pass.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from uuid import UUID

from django_outbox.causes import Cause

#: In seconds. Celery's delays on RabbitMQ end at about eight years.
_LONGEST_POSTPONEMENT = 5 * 365 * 86_400
#: The shortest, the default and the longest time for which a whole consumer is postponed.
_SHORTEST_HOLD = timedelta(seconds=1)
_DEFAULT_HOLD = timedelta(seconds=5)
_LONGEST_HOLD = timedelta(hours=1)


class OutboxError(Exception):
    """The base class of this package's exceptions, except those of ``django_outbox.encryption``."""

    def __reduce__(self) -> tuple[object, ...]:
        # By default, unpickling calls the class with ``args``, which most subclasses do not accept.
        kind = type(self)
        return kind.__new__, (kind,), {**vars(self), "args": self.args}


class ImproperlyConfiguredOutbox(OutboxError):
    """A setting is invalid, so nothing was started. The message names the setting and the fix."""


class NotInTransaction(OutboxError):
    """``enqueue`` was called outside a transaction. Nothing was written.

    The event must be written in the same transaction as the business change. Otherwise a crash
    could leave one without the other.
    """

    def __init__(
        self, topic: str, alias: str, *, in_on_commit: bool, atomic: str = "transaction.atomic()"
    ) -> None:
        where = (
            "from an on_commit callback: the transaction has already been committed, so a crash"
            " at this point would lose the event. Call enqueue inside the atomic block"
            if in_on_commit
            else f"in autocommit mode. Wrap the business change and enqueue in one {atomic}"
        )
        super().__init__(f"{topic!r} was enqueued on database {alias!r} {where}.")


class WrongDatabase(OutboxError):
    """The message would go to an outbox that cannot commit it with the business change. Nothing was written."""


class RefusedMessage(OutboxError):
    """The message is invalid. Nothing was written, and the transaction can continue."""

    position: int | None = None
    """The index of the refused event among those passed to ``enqueue_many``, starting at 0."""

    def __init__(self, topic: str, field: str, reason: str) -> None:
        super().__init__(f"{topic!r}: {field}: {reason}")
        self.topic = topic
        self.field = field

    def __str__(self) -> str:
        reason = super().__str__()
        return reason if self.position is None else f"events[{self.position}]: {reason}"


class UnknownTopic(RefusedMessage):
    """The payload's class, or the topic, is not registered as an event type.

    An unregistered topic is an error if its payload has a field that an event type marks as personal, or
    if ``REQUIRE_EVENT_TYPES`` is true.
    """


class NoRoute(RefusedMessage):
    """No pattern in ``OUTBOX["ROUTES"]`` matches the topic."""


class InvalidTopic(RefusedMessage):
    """The topic is empty, is too long for AMQP, or does not consist of words separated by dots."""


class InvalidIdentifier(RefusedMessage):
    """An aggregate, a correlation id or a causation id is invalid, for example too long."""


class InvalidSchemaVersion(RefusedMessage):
    """The version is not an integer from 1 to 32,767, or is not registered for the topic."""


class InvalidSequence(RefusedMessage):
    """The sequence is not an integer from 0 to 2^63 - 1."""


class InvalidPriority(RefusedMessage):
    """The priority is not an integer from -100 to 100."""


class InvalidMessageId(RefusedMessage):
    """The message id is not a UUID, is the nil UUID, or is one that MariaDB cannot store."""


class DuplicateMessageId(RefusedMessage):
    """The message id is already in the outbox. Nothing was written; the transaction can continue."""

    def __init__(self, topic: str, message_id: UUID, *, is_received: bool = False) -> None:
        if is_received:
            reason = (
                f"{message_id} is the id of an event that was received from another service. Use"
                " another id, or answer the event with reply()."
            )
        else:
            reason = (
                f"{message_id} is already in the outbox. Each event needs its own message id. If you"
                ' expect to enqueue the same event again, pass on_conflict="ignore".'
            )
        super().__init__(topic, "message_id", reason)
        self.message_id = message_id


class InvalidPayload(RefusedMessage):
    """The payload cannot be stored as JSON, or does not match its schema.

    The error message never contains a value from the payload.
    """


class InvalidHeader(RefusedMessage):
    """A header cannot be sent over AMQP, or its name is reserved by the wire format."""


class InvalidSchedule(RefusedMessage):
    """``available_at`` or ``delay`` is not a usable due time."""


class InvalidKey(RefusedMessage):
    """The ``key`` argument is not a ``Replace`` or a ``Unique``, or is unsupported for this message."""


class MessageTooLarge(RefusedMessage):
    """The message exceeds ``MAX_MESSAGE_BYTES`` or another size limit. Nothing was written.

    If the payload is far above the limit, ``size`` is a lower bound.
    """

    def __init__(
        self,
        topic: str,
        size: int,
        limit: int,
        *,
        is_exact: bool = True,
        setting: str = "OUTBOX['MAX_MESSAGE_BYTES']",
    ) -> None:
        has = "has" if is_exact else "has at least"
        super().__init__(
            topic,
            "payload",
            f"{has} {size:,} bytes, but the limit is {limit:,}. Store the document elsewhere and send"
            f" its URL, or raise {setting}.",
        )
        self.size = size
        self.limit = limit


class MalformedMessage(OutboxError):
    """A received message cannot be read. It was not handled, and retrying will not help.

    The error message names the attribute, property or body that is invalid, but never its value.
    """

    def __init__(self, part: str, problem: str) -> None:
        super().__init__(f"{part} {problem}")
        self.part = part


class UnknownSchemaVersion(MalformedMessage):
    """A received message has a schema version that this project cannot read. It was not handled."""

    def __init__(self, topic: str, version: int, newest: int) -> None:
        super().__init__(
            f"schema version {version} of {topic!r}",
            f"is not known here. The newest known version is {newest}, and no upcaster converts"
            f" version {version}. Register that version or an upcaster for it",
        )


class UnknownTask(OutboxError):
    """A worker's code lacks a task, or a Django task's backend or queue. The task was not run."""


class CallNotStored(OutboxError):
    """A task call cannot be stored, and the broker could lose it or cannot do what it asks for.

    Nothing was stored or sent.
    """

    def __init__(self, task: str, reason: str, promises: list[str]) -> None:
        super().__init__(task, reason, promises)

    def __str__(self) -> str:
        task, reason, promises = self.args
        text = f"The call of the task {task!r} cannot be stored, because {reason}."
        if not promises:
            return text
        ignored = " and ".join(promises)
        return f"{text} It was not sent to the broker either, because that would ignore {ignored}."


class CallNotCommitted(OutboxError):
    """Code has waited for the result of a task inside the transaction that made the call."""

    def __init__(self, task_id: str) -> None:
        super().__init__(
            f"The task {task_id!r} cannot start before the transaction that has called it commits, so"
            " waiting for its result here would never end. Wait after the atomic() block, or list the"
            " task's name in OUTBOX['CELERY']['EXCLUDE'], so that Celery sends it at once. A whole"
            " handler is such a block, and so is a view with ATOMIC_REQUESTS."
        )


class InvalidReceivedPayload(MalformedMessage):
    """A received payload does not match its schema, or one of its fields cannot be decrypted.

    The message was not handled. The error names paths, schema keywords and key ids, but no values.
    """

    def __init__(self, topic: str, version: int, reason: str) -> None:
        super().__init__(f"payload of {topic!r} version {version}:", reason)


class UnknownConsumer(OutboxError):
    """No consumer with this name is declared. Nothing was handled."""

    def __init__(self, name: str, known: list[str], *, hint: str = "") -> None:
        declared = ", ".join(map(repr, known)) or "none"
        usual = f"Declared: {declared}. Consumers are found in the consumers.py of installed apps."
        super().__init__(f"There is no consumer {name!r}. {hint or usual}")


class PauseRefused(OutboxError):
    """A topic, consumer or queue cannot be paused or resumed, or an argument is invalid. Nothing was changed.

    The attribute ``code`` identifies the reason. It is ``invalid``, ``unknown``, ``debezium``,
    ``shared_queue``, ``shared_topic``, ``celery``, ``tenant`` or ``other_operator``.
    """

    def __init__(self, code: str, reason: str) -> None:
        super().__init__(reason)
        self.code = code


class RejectMessage(OutboxError):
    """Raise this in a handler to dead-letter the message, because retrying will not help.

    The handler's database changes are rolled back.

    :param reason: The rule that the message breaks. It is logged and stored with the dead letter,
        so do not include personal data. If you pass an exception, the name of its class is used.
    """

    #: This package also raises the exception to end a failing message, and then names another cause.
    outbox_cause = Cause.HANDLER_REJECTED

    def __init__(self, reason: str | BaseException) -> None:
        super().__init__(reason)
        self.reason = reason_text(reason)


class ConflictingEvent(RejectMessage):
    """A handler or task has enqueued an event whose id belongs to a stored event with other content.

    ``on_conflict="ignore"`` would have dropped it, although it may be a correction. Nothing was written.
    """

    def __init__(self, topic: str, message_id: UUID, difference: str) -> None:
        super().__init__(
            f"The event {topic!r} was not enqueued, because its id {message_id} belongs to a stored event"
            f" with another {difference}. If it is a corrected reply, send it with reply(). If it is"
            " another event, give it another id. If the stored event is enough, as when only the current"
            ' time differs, remove on_conflict="ignore" and catch DuplicateMessageId. Then requeue this'
            " message."
        )


class ReplacedEvent(RejectMessage):
    """A handler or task has returned to a reply that another run for the same message had replaced.

    The reply was skipped as a duplicate, so its receivers would have kept the replacement.
    """

    def __init__(self, topic: str, message_id: UUID) -> None:
        super().__init__(
            f"The event {topic!r} was skipped, because its id {message_id} is that of an earlier reply."
            " Another reply to this message has been sent since, which the receivers would keep. Send it"
            " with reply() instead of enqueue(). Then requeue this message."
        )


class UnstorableReturnValue(RejectMessage):
    """A Django task returned a value that cannot be stored. The task has failed, and is not retried."""


class RetryMessage(OutboxError):
    """Raise this in a handler or task to count a failed attempt and retry after a delay.

    The handler's database changes are rolled back. If this was the last attempt, the message is
    dead-lettered. ``retry_on`` and ``fail_on`` do not apply to this exception.

    :param delay: How long to wait before the next attempt, as a ``timedelta`` or in seconds, or
        the ``datetime`` until which to wait. The default is the delay after any other failure. More
        than five years are shortened to that.
    :param reason: Why the attempt failed. It is logged and stored, so do not include personal data.
        If you pass an exception, the name of its class is used.
    """

    def __init__(
        self,
        delay: timedelta | datetime | float | None = None,
        reason: str | BaseException = "the handler asked for a retry",
    ) -> None:
        super().__init__(delay, reason)
        self.delay = None if delay is None else postponement(delay)
        self.reason = reason_text(reason)

    def __str__(self) -> str:
        return self.reason


class PostponeMessage(OutboxError):
    """Raise this in a handler to have the message redelivered later.

    The handler's database changes are rolled back. No attempt is counted, so a message can be
    postponed forever. Use it only for a condition that is certain to end, and ``RetryMessage``
    otherwise.

    :param delay: How long to wait before the message is redelivered, as a ``timedelta`` or in
        seconds, or the ``datetime`` until which to wait. More than five years are shortened to that.
    :param reason: Why it is too early. It is logged, so do not include personal data. If you pass
        an exception, the name of its class is used.
    """

    def __init__(
        self,
        delay: timedelta | datetime | float,
        reason: str | BaseException = "the handler postponed the message",
    ) -> None:
        super().__init__(reason)
        self.delay = postponement(delay)
        self.reason = reason_text(reason)


class PostponeConsumer(PostponeMessage):
    """Raise this in a handler to postpone all messages of its consumer or task, as after HTTP 429.

    No attempt is counted. In a request of ``once_outside``, it also says that the request had no
    effect. It needs the database transport. Elsewhere, only the current message is postponed.

    :param delay: The value of a ``Retry-After`` header, which is a number of seconds or a date, or
        a delay as for ``PostponeMessage``. The wait is between a second and an hour. It is five
        seconds if the header is None, is invalid or names no time in the future.
    :param reason: Why the consumer waits. It is logged, so do not include personal data.
    """

    def __init__(
        self,
        delay: str | timedelta | datetime | float | None = None,
        reason: str | BaseException = "the handler postponed its consumer",
    ) -> None:
        if isinstance(delay, str):
            from django_outbox.messages.retry_after import read_retry_after

            delay = read_retry_after(delay, datetime.now(UTC).timestamp(), _LONGEST_HOLD) or None
        wait = _DEFAULT_HOLD if delay is None else postponement(delay)
        super().__init__(min(max(wait, _SHORTEST_HOLD), _LONGEST_HOLD), reason)


class MessageInProgress(PostponeMessage):
    """Another worker is still processing this message, or another message of the same aggregate.

    This worker waited for a few seconds. It did not call the handler, and no attempt is counted.
    The message is redelivered later, when the other transaction has probably ended.
    """

    def __init__(self) -> None:
        super().__init__(
            timedelta(seconds=2), "another worker is still handling this message or its aggregate"
        )


class HandlerInterrupted(BaseException):
    """Raised inside a handler or task that must end now, for example at its time limit.

    Catch it to clean up, and then raise it again. The attempt fails even if you do not. It is not
    an ``Exception``, so that a retry loop does not catch it by accident.
    """


class TimeLimitExceeded(OutboxError):
    """A handler was interrupted because it ran for too long. The attempt counts as a failure.

    The message and the traceback show where the handler was.
    """


class HandlerStopped(OutboxError):
    """An operator has stopped a handler, which is not retried. The traceback shows where it was."""

    #: The ids of the messages that were stopped. The other messages of a batch are handled again.
    message_ids: frozenset[object] = frozenset()


class TaskExpired(OutboxError):
    """The error in the result of a Django task that had not started by its deadline. It is not raised."""


class StopRefused(OutboxError):
    """``stop()`` has changed nothing, for example because the message is not on the database transport."""


class EffectUndone(OutboxError):
    """A handler, view or signal receiver returned, but its transaction cannot be committed.

    The code either caught a database error that aborted the transaction, or closed the connection.
    """

    def __init__(self, alias: str) -> None:
        super().__init__(
            f"An error on the database {alias!r} was caught, but it aborted the whole transaction."
            " Wrap the statement that may fail in its own transaction.atomic() inside the try block."
            " On MySQL and MariaDB, the cause can also be a procedure that commits."
        )


class TransactionMisused(EffectUndone):
    """A handler left a transaction open, closed the connection inside one, or let one time out.

    The transaction was rolled back, and the attempt counts as a failure.
    """

    def __init__(self, reason: str) -> None:
        OutboxError.__init__(self, reason)


class UnsafeWrite(RejectMessage):
    """A handler tried to do something that a rollback of its transaction could not undo.

    That is a write in another thread, as under ``asyncio.run()``, a write to another database that has
    an inbox, or a statement that commits on MySQL and MariaDB. The statement has not run. The handler is
    rolled back and its message becomes a dead letter, even if it catches this exception.
    """


class PartlyCommitted(RejectMessage, EffectUndone):
    """A statement of a handler committed its transaction early, and the attempt did not complete.

    The changes up to that statement are saved. The message becomes a dead letter, and is not recorded
    as processed.
    """

    outbox_cause = Cause.PARTLY_COMMITTED

    def __init__(self, message_ids: frozenset[UUID] = frozenset()) -> None:
        self.reason = (
            "a statement of the handler committed its transaction early, so a part of its work may have"
            " taken effect. COMMIT does that, and so do some procedures and prepared statements."
            " Remove that statement from the handler before a requeue"
        )
        OutboxError.__init__(self, self.reason)
        #: The ids of the messages that the handler was called with.
        self.message_ids = message_ids


class UnsendableMessage(OutboxError):
    """The message cannot be encoded for this transport, so it was not sent.

    The error message names the invalid part, but never its value.
    """

    def __init__(self, part: str, problem: str) -> None:
        super().__init__(f"{part} {problem}")
        self.part = part


class InTransaction(OutboxError):
    """``once_outside`` was called inside a transaction. Nothing was done.

    It must commit a row that marks the request as started before the request is made. Otherwise a
    crash would leave no record of it.
    """

    def __init__(self, alias: str, remedy: str) -> None:
        super().__init__(f"Called inside a transaction on database {alias!r}. {remedy}")


class CallRefused(OutboxError):
    """Raise this in a function run by ``once_outside`` if its request certainly had no effect.

    The request is then made again when the message is redelivered. After any other exception, the
    outcome counts as unknown. The exception's message is not stored. If you raise it while
    handling another exception, ``outage_on`` also applies to that one.
    """


class CallInProgress(PostponeMessage):
    """Another worker is making this external request, or has yet to. The message is redelivered later."""

    def __init__(self, delay: timedelta, reason: str = "") -> None:
        super().__init__(delay, reason or "the call to the other system is in progress elsewhere")


class CallClosed(RejectMessage):
    """``once_outside()`` has made no request, because ``find_call()`` has reported it as not made."""

    outbox_cause = Cause.RAISED

    def __init__(self) -> None:
        super().__init__(
            "The request was not made, because find_call() has answered NOT_MADE for it, so nothing would"
            " undo it. Discard this message. If the request is still wanted, use manage.py outbox_replay"
            " --id ID --consumer NAME --force --repeat-requests."
        )


class CallOfOtherConsumer(OutboxError):
    """``find_call()`` has found the request only under the name of another consumer."""

    def __init__(self, consumer: str, others: list[str]) -> None:
        super().__init__(
            f"The request was not made by {consumer!r}, but by {', '.join(map(repr, others))}. If the"
            " consumer was renamed, merge the names with manage.py outbox_consumers --merge. If these"
            " are different requests, give each once_outside() call its own name."
        )


class AmbiguousCall(RejectMessage):
    """Two calls of ``once_outside()`` for one message have the same ``name``, and so the same key.

    The second request was not made. The calls can be in one handler or in different consumers.
    """

    outbox_cause = Cause.RAISED


class OutcomeUnknown(RejectMessage):
    """The outcome of an external request is unknown, so it was neither repeated nor reported as not made.

    To resolve this automatically, pass ``once_outside`` a ``look_up`` function that asks the other
    system for the outcome. If that system supports the Idempotency-Key header, you can use
    ``same_key_again`` to repeat the request.
    """

    outbox_cause = Cause.RAISED

    def __init__(self, reason: str = "") -> None:
        super().__init__(
            reason or "a call to another system was started and its outcome is unknown"
        )


class ResponseNotStorable(OutboxError):
    """A view with ``@idempotent_request`` returned a response that cannot be stored.

    The view's transaction was rolled back.
    """

    def __init__(self, kind: str) -> None:
        super().__init__(
            f"An idempotent view returned a {kind}, which streams and can be read only once. Return"
            " an HttpResponse, or remove @idempotent_request."
        )


class NoQueueOfConsumer(OutboxError):
    """Messages cannot be replayed to one consumer, because its queue is unknown. Nothing was sent.

    The consumer is not declared, it has no queue or several, or the broker is Kafka.
    """


class ReplayStopped(OutboxError):
    """A replay to one consumer stopped because the broker did not confirm a message.

    The messages before that one were sent.
    """

    def __init__(self, sent: int, message_id: UUID, reason: str, since: datetime) -> None:
        super().__init__(
            f"Stopped after {sent:,} messages: {message_id} was not confirmed ({reason}). To"
            f" continue, pass --since {since.isoformat()}. The consumer skips messages that it has"
            " already processed."
        )


class ImportStopped(OutboxError):
    """A row of another outbox could not be imported.

    Its batch was rolled back. Earlier batches stay imported.
    """


class DeadLettersUnavailable(OutboxError):
    """A dead-letter queue cannot be read safely at the moment. It was left unchanged."""


class ArchiveFailed(OutboxError):
    """The archive failed to store a batch of messages. No message of that batch was deleted."""

    def __init__(self, archive: str, count: int, error: Exception, details: str = "") -> None:
        raised = f"{type(error).__name__} ({details})" if details else type(error).__name__
        super().__init__(
            f"The archive {archive!r} raised {raised} for {count:,} messages. They were not"
            " deleted; the next pruning tries again."
        )


def refused_because(error: object) -> type[BaseException] | None:
    """Return the class of the exception from which a ``CallRefused`` was raised, or else None."""
    cause = (error.__cause__ or error.__context__) if isinstance(error, CallRefused) else None
    return None if cause is None else type(cause)


def reason_text(reason: object) -> str:
    """Return a handler's reason as text. An exception's message may be personal, so it is left out."""
    return type(reason).__name__ if isinstance(reason, BaseException) else str(reason)


def postponement(delay: timedelta | datetime | float | None) -> timedelta:
    """Return a handler's delay as a ``timedelta`` that every transport can store."""
    if isinstance(delay, datetime):
        delay = delay.astimezone(UTC) - datetime.now(UTC)
    try:
        seconds = delay.total_seconds() if isinstance(delay, timedelta) else float(delay or 0)
    except (TypeError, ValueError) as error:
        raise type(error)(
            "delay must be a number of seconds, a timedelta or a datetime, but its type is"
            f" {type(delay).__name__}. The reason is the second argument."
        ) from None
    return timedelta(seconds=min(max(seconds, 0), _LONGEST_POSTPONEMENT))


def is_interrupt(error: BaseException) -> bool:
    """Return whether the error is a ``KeyboardInterrupt``, or an exception group that contains one.

    Workers re-raise only this exception. Any other exception from a project's code, including
    ``SystemExit`` and ``asyncio.CancelledError``, is a failure of that code and must not end the
    process.
    """
    if isinstance(error, BaseExceptionGroup):
        return any(map(is_interrupt, error.exceptions))
    return isinstance(error, KeyboardInterrupt)
