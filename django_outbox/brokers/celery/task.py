"""``ConsumerMixin`` and ``ConsumerTask``, which make a Celery task a consumer.

A worker calls a consumer task for its deliveries. ``for_deliveries`` describes the task as a ``Consumer``, and
``EventAttempt`` in attempt.py calls it. If a Celery message carries the event, the worker's main process first
stores it (celery_workers/events/calls.py). Only eager and direct calls run at once (eager.py).

A project's ``celery.py`` may import this module before Django is set up, so code that needs models is
imported where it is used.
"""

from __future__ import annotations

import contextlib
import inspect
from annotationlib import Format
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, ClassVar, Final, NoReturn, cast, get_args, get_type_hints

from celery import Celery, Task, current_app
from celery.app.task import Context
from celery.app.utils import find_app
from celery.exceptions import Ignore, MaxRetriesExceededError, Retry
from celery.result import AsyncResult
from celery.utils.time import maybe_make_aware

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.events.format import ARGS_REPR, KWARGS_REPR
from django_outbox.brokers.celery.events.options import LATER_STEPS
from django_outbox.brokers.celery.state import attempt_number
from django_outbox.causes import Cause
from django_outbox.conf import outbox_settings
from django_outbox.consumers.options import AttemptOptions, Exceptions, takes_arguments
from django_outbox.consumers.registry import Consumer, EarlyReturn, Handler, Mode, read_topics
from django_outbox.consumers.retry_schedules import Schedule, read_schedule
from django_outbox.databases.errors import is_disk_full, is_retryable, lost_connection
from django_outbox.encryption.exceptions import JournalError, is_about_erased, provider_outage
from django_outbox.event_types.nested_models import is_model
from django_outbox.exceptions import (
    ImproperlyConfiguredOutbox,
    PostponeMessage,
    RejectMessage,
    RetryMessage,
    refused_because,
)
from django_outbox.messages import Message
from django_outbox.messages.policies import RetryPolicy, retry_delay
lazy from django_outbox.tenants import TENANT_HEADER, current_tenant

if TYPE_CHECKING:
    from django_outbox.brokers.celery.attempt import CeleryAttempt

#: Stands for the event if the task was called without a positional argument.
NO_ARGUMENT: Final = object()
#: Given as an import path, so that only workers import it.
_STRATEGY: Final = "django_outbox.celery_workers.events.calls:storing_strategy"


class _NoRetriesLeft(RejectMessage, MaxRetriesExceededError):
    """Dead-letters the message, unless the handler catches it as Celery's exception."""

    outbox_cause = Cause.RAISED


class _Replaced(EarlyReturn, Ignore):
    """Ends a handler that has called ``self.replace()``."""


class _NoResult(AsyncResult):  # type: ignore[type-arg] # generic in the stubs only
    """The result of a call of a consumer task, which would otherwise be waited for forever."""

    def get(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise ImproperlyConfiguredOutbox(
            "A consumer task has no result, because its event is stored and handled later. Read what"
            " its handler writes instead, or run it at once with apply()."
        )

    wait = get


class ConsumerMixin:
    """Makes a Celery task class a consumer, as in ``class BookInvoice(ConsumerMixin, Task)``.

    ``run(self, message)`` is the handler. Its return value is ignored. The result of an eager or
    direct call is ``"handled"``, ``"duplicate"`` or ``"stale"``, and other calls have none.

    ``self.retry``, ``autoretry_for`` and time limits work as in any task. In the default ``mode``,
    they roll back the handler's transaction. Raise ``RejectMessage`` to dead-letter the message,
    ``RetryMessage`` to choose the delay of a retry, or ``PostponeMessage`` to count no attempt.

    You can also pass the attributes to the decorator: ``@shared_task(base=ConsumerTask,
    topics=[…])``.
    """

    # Attributes of Celery's Task class, declared here for type checkers.
    app: Any
    name: Any
    request: Any
    run: Any
    default_retry_delay: Any
    time_limit: Any

    outbox_call: ClassVar[Any]
    """The class's ``__call__``, before a tool such as Sentry has wrapped it."""

    Strategy: ClassVar[Any] = _STRATEGY
    #: An eager call ends with this exception if its event is rejected. Celery logs it without a traceback.
    throws = (RejectMessage,)
    ignore_result = True

    #: The name under which the inbox records processed messages. It defaults to the task's name.
    #: Keep it unchanged when you move or rename the task.
    consumer_name: str = ""
    #: The topic patterns that the task handles. With ``OUTBOX["CELERY"]["APP"]``, the task gets every
    #: such event. If it is empty, the task handles any event that names it, as a ``CeleryPublisher``'s does.
    #: If it names event classes instead, ``message.event`` is an instance of one of them.
    topics: Sequence[str | type[Any]] = ()
    mode: Mode | str = Mode.TRANSACTIONAL
    drop_stale: bool = False
    #: How many times a message is tried before it is dead-lettered. The default is ``max_retries +
    #: 1`` if the task sets ``max_retries``, or else follows from ``retry_schedule`` or the settings.
    max_attempts: int | None = None
    #: The delays between the attempts, like the ``retry`` option of ``@consumer``. They also apply
    #: to ``self.retry()`` and ``autoretry_for``, unless you give those a delay.
    retry_schedule: Schedule | None = None
    #: The exceptions that are retried, and those that dead-letter the message at once, like the
    #: options of ``@consumer``. An exception that ``autoretry_for`` names is always retried.
    retry_on: Exceptions | None = None
    fail_on: Exceptions | None = None
    #: The exceptions which mean that the service that the task calls is down, like the option of
    #: ``@consumer``. It comes before ``autoretry_for`` and ``self.retry(exc=…)``.
    outage_on: Exceptions | None = None
    #: A function or method that is called with the message and its ``Cause`` each time a message
    #: becomes a dead letter.
    on_give_up: Any = None
    #: How many calls may run at once and how often one may start, in all workers together, like the
    #: options of ``@consumer``.
    max_concurrency: int | None = None
    max_rate: str | float | None = None
    #: The database alias for the inbox row and the transaction. If None, the routers choose it.
    database: str | None = None

    def __call__(self, argument: object = NO_ARGUMENT, *args: Any, **kwargs: Any) -> str:
        """Run the handler for the event, unless the inbox shows that it was already processed.

        :param argument: A CloudEvent or a payload. Tests can pass a ``Message`` instead,
            which is tried only once, and any exception from the handler is then raised unchanged.
        :returns: ``"handled"``, ``"duplicate"`` or ``"stale"`` (skipped because of ``drop_stale``).
        :raises celery.exceptions.Retry: If the message will be tried again later.
        :raises Exception: The handler's own exception, if the message will not be tried again.
        """
        if isinstance(argument, Message):
            running = getattr(self.request, "outbox_attempt", None)
            if running is None or running.is_in_handler:
                return self._new_attempt(argument).process_directly().name.lower()
            parent: Any = super()  # An EventAttempt has called the task, so go on to run().
            return cast("str", parent.__call__(argument, *args, **kwargs))
        from django_outbox.brokers.celery.eager import run_at_once

        if argument is not NO_ARGUMENT:
            args = (argument, *args)
        return run_at_once(self, self._new_attempt, args, kwargs)

    def apply_async(self, *args: Any, **options: Any) -> Any:
        """Send the call as Celery does. Its event belongs to the active tenant.

        :raises ImproperlyConfiguredOutbox: If other tasks are to follow it, as with ``link`` or in a chain.
        """
        # If a worker continues a chain, an error would lose this step. It becomes a dead letter instead.
        if not (self.app.conf.task_always_eager or options.get("parent_id")):
            for option in filter(options.get, LATER_STEPS.values()):
                raise ImproperlyConfiguredOutbox(
                    f"Task {self.name!r}: {option} is not supported by a consumer task, so nothing was"
                    " sent. Call the task without it, and let its handler start the next step."
                )
        if (tenant := current_tenant()) is not None:
            # The time keeps the call from a later tenant with the same name.
            own = {TENANT_HEADER: tenant, "ce-time": datetime.now(UTC).isoformat()}
            options["headers"] = {**own, **(options.get("headers") or {})}
        parent: Any = super()
        return parent.apply_async(*args, **options)

    def AsyncResult(self, task_id: str, **kwargs: Any) -> Any:  # noqa: N802 - Celery's name
        """Return a result that refuses to be waited for."""
        return _NoResult(task_id, app=self.app, **kwargs)

    def _new_attempt(self, message: Message) -> CeleryAttempt:
        from django_outbox.brokers.celery.attempt import CeleryAttempt

        parent: Any = super()
        return CeleryAttempt(self, parent.__call__, self.outbox_consumer, message)

    @classmethod
    def on_bound(cls, app: Celery) -> None:
        """Check the task's options, and raise ``ImproperlyConfiguredOutbox`` for an invalid one.

        Celery calls this method when it binds the task to an app.
        """
        if cls.Strategy != _STRATEGY:
            raise ImproperlyConfiguredOutbox(
                f"Task {getattr(cls, 'name', cls.__name__)!r}: a consumer cannot have its own Strategy,"
                " because its events would not be stored. Remove it, or put ConsumerMixin first."
            )
        cls._retries()  # An invalid option is reported at startup.
        cls.outbox_call = cls.__call__
        parent: Any = super()
        parent.on_bound(app)

    @cached_property
    def outbox_consumer(self) -> Consumer:
        """The ``Consumer`` that represents this task, with ``run`` as its handler."""
        name = self.consumer_name or self.name
        topics = cast("object", self.topics)
        if not isinstance(topics, Iterable):
            raise ImproperlyConfiguredOutbox("topics must be a list of patterns or event classes.")
        patterns, classes = read_topics(name, tuple(topics))
        return Consumer(
            name=name,
            patterns=patterns,
            event_classes=classes,
            handler=_handler_for(self.run),
            mode=Mode(self.mode),
            drop_stale=self.drop_stale,
            max_attempts=self.max_attempts,
            retry=self._retries().retry,
            database=self.database,
            retry_on=self.retry_on,
            fail_on=self._retries().fail_on or None,
            outage_on=self.outage_on,
            attempt_class=partial(_create_attempt, self),
        )

    @cached_property
    def for_deliveries(self) -> Consumer:
        """The ``Consumer`` that gets this task's deliveries, with the task's retries and time limit."""
        if isinstance(cast("object", self.topics), str):
            raise ImproperlyConfiguredOutbox(f"topics must be a list: topics=[{self.topics!r}].")
        # Before Celery 5.7, a task's attribute does not default to the setting.
        limit = self.time_limit or self.app.conf.task_time_limit
        timeout = timedelta(seconds=limit) if limit else None
        options = replace(self._retries(), max_attempts=self._max_attempts, timeout=timeout)
        # A function that was passed to the decorator must not become a method.
        on_give_up = type(self).on_give_up
        if takes_arguments(self.on_give_up, 2) and not takes_arguments(on_give_up, 2):
            on_give_up = self.on_give_up
        return replace(
            self.outbox_consumer,
            timeout=timeout,
            options_of=lambda _: options,
            is_celery_task=True,
            task_name=self.name,
            on_give_up=on_give_up,
            max_concurrency=self.max_concurrency,
            max_rate=self.max_rate,
        )

    @classmethod
    def _retries(cls) -> AttemptOptions:
        schedule = cls.retry_schedule
        try:
            delays = None if schedule is None else read_schedule(schedule, "retry_schedule")
            options = AttemptOptions.read(
                retry=delays,
                retry_on=cls.retry_on,
                fail_on=cls.fail_on,
                outage_on=cls.outage_on,
                max_concurrency=cls.max_concurrency,
                max_rate=cls.max_rate,
            )
        except ValueError as error:
            name = getattr(cls, "name", cls.__name__)
            raise ImproperlyConfiguredOutbox(f"Task {name!r}: {error}") from None
        # Celery ends a task after these exceptions, whereas a consumer would retry them.
        named = (*options.retry_on, *options.fail_on, *options.outage_on)
        final = [kind for kind in getattr(cls, "dont_autoretry_for", ()) if kind not in named]
        return replace(options, fail_on=(*options.fail_on, *final))

    @property
    def retry_policy(self) -> RetryPolicy:
        """The task's maximum number of attempts and the delays between them."""
        options = replace(self._retries(), max_attempts=self._max_attempts)
        return options.applied_to(outbox_settings().consumers.retry)

    @property
    def _max_attempts(self) -> int | None:
        option = getattr(type(self), "max_retries", None)
        if self.max_attempts is None and isinstance(option, int):
            return option + 1
        return self.max_attempts

    @property
    def max_retries(self) -> int:
        """The number of retries allowed, which is one less than the number of attempts.

        Celery applies it to ``self.retry`` and ``autoretry_for``. A task can override it.
        """
        return self.retry_policy.max_attempts - 1

    def retry(
        self,
        *args: Any,
        countdown: float | None = None,
        eta: datetime | None = None,
        **kwargs: Any,
    ) -> Any:
        """Retry the event as Celery does, but without sending a message.

        This method always raises, even with ``throw=False``, because returning would mark the
        message as processed. If ``exc`` is an error that does not count as an ordinary failure,
        such as ``RejectMessage`` or a lost database connection, that error is raised instead of
        ``Retry``.

        As in Celery, the retry also happens if the task catches the exception.

        :raises RejectMessage: It is given other arguments for the task, which an event cannot store.
        """
        attempt = getattr(self.request, "outbox_attempt", None)
        try:
            return self._retry(attempt, args, kwargs, countdown, eta)
        except Ignore, MaxRetriesExceededError:
            raise
        except Exception as error:
            if attempt is not None and attempt.is_in_handler and not attempt.is_out_of_retries:
                attempt.requested_retry = error
            raise

    def _retry(
        self,
        attempt: CeleryAttempt | None,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        countdown: float | None,
        eta: datetime | None,
    ) -> Any:
        ending = None if attempt is None else attempt.ending
        if isinstance(ending, Exception):
            raise ending from None
        if ending is not None:
            raise Retry("Already handled") from None
        exc: Any = kwargs.get("exc")
        is_outage = self._retries().means_outage(type(exc), refused_because(exc))
        if is_outage or _is_not_for_celery_to_retry(exc):
            raise kwargs["exc"]
        if getattr(self.request, "outbox_is_event", False):
            self._refuse_other_arguments(*args[:2], **kwargs)
        parent: Any = super()
        wait = self._seconds_until_retry(countdown, eta)
        hidden = {"argsrepr": ARGS_REPR, "kwargsrepr": KWARGS_REPR}
        try:
            with self._as_eager():
                return parent.retry(*args, **{**hidden, **kwargs, "countdown": wait, "throw": True})
        except Retry as error:
            error.when = wait  # The attempt reads its delay here.
            raise
        except Ignore:
            raise
        except MaxRetriesExceededError:
            # The text of this error contains the task's arguments, which include the payload.
            raise _NoRetriesLeft("no retries are left") from None
        except Exception:
            # Celery re-raised the handler's error, because no retries are left or this is not a
            # worker.
            if attempt is not None:
                attempt.is_out_of_retries = True
            raise

    def _refuse_other_arguments(self, args: Any = None, kwargs: Any = None, **options: Any) -> None:
        if args is None and not kwargs:
            return
        [event] = self.request.args
        given = [*(args or ()), *(kwargs or {}).values()]
        # With pydantic=True, the handler has only the model that was made from the payload.
        if len(given) != 1 or not (is_model(given[0]) or _is_same_event(given[0], event)):
            raise RejectMessage(
                "self.retry() cannot change the arguments of a consumer task, which would start again"
                " with the same event. Read self.request.retries, or enqueue an event for the next step."
            )

    def _seconds_until_retry(self, countdown: float | None, eta: datetime | None) -> Any:
        if countdown is not None:
            return countdown
        if eta is not None:
            return _seconds_until(eta)
        if self.retry_schedule:
            return retry_delay(attempt_number(self.request), self.retry_policy).total_seconds()
        return self.default_retry_delay

    def replace(self, sig: Any) -> Any:
        """Send the signature and end the handler as Celery does, and commit the handler's changes.

        :raises RejectMessage: Inside the handler's own ``atomic()``. Nothing is sent.
        """
        parent: Any = super()
        attempt = getattr(self.request, "outbox_attempt", None)
        if attempt is not None and attempt.is_in_handlers_transaction:
            raise RejectMessage(
                "self.replace() would roll back the handler's own atomic() block, so nothing was"
                " sent. Call it after the block."
            )
        try:
            result = parent.replace(sig)
            if self.request.is_eager and getattr(self.request, "outbox_is_event", False):
                # Without a worker, Celery has run the replacement in place, and would let the handler go on.
                raise Ignore("Replaced by new task")
        except Ignore as ending:
            if attempt is None or not attempt.is_in_handler:
                raise
            attempt.is_ignored = True
            raise _Replaced(*ending.args) from None
        return result

    def update_state(self, task_id: str | None = None, *args: Any, **kwargs: Any) -> None:
        """Store a state as Celery does, except for a delivery.

        A delivery has no result, and ``result_extended`` would store its payload.
        """
        parent: Any = super()
        if not getattr(self.request, "outbox_is_event", False):
            parent.update_state(task_id, *args, **kwargs)
        elif task_id not in (None, self.request.id):
            with compat.as_current(self, Context()):
                parent.update_state(task_id, *args, **kwargs)

    @contextlib.contextmanager
    def _as_eager(self) -> Iterator[None]:
        """Keep Celery's ``retry()`` from sending a message inside the block.

        ``retry()`` then only raises ``Retry``, or an error if no retries are left.
        """
        request = self.request
        is_eager = self.request.is_eager
        request.is_eager = True
        try:
            yield
        finally:
            request.is_eager = is_eager


class ConsumerTask(ConsumerMixin, Task):  # type: ignore[misc, type-arg] # generic in the stubs only
    """The base class for a Celery task that consumes events and skips duplicates.

    Use it as ``@shared_task(base=ConsumerTask, bind=True, name="ledger.book")``. See
    ``ConsumerMixin`` for the options.
    """

    abstract = True


def consumer_task_named(name: str, app_path: str) -> ConsumerMixin | None:
    """Return the consumer task of the app with this import path, or of the current app, if it exists."""
    app: Any = find_app(app_path) if app_path else current_app
    if name not in app.tasks:
        app.loader.import_default_modules()  # A worker does this when it starts.
    task = app.tasks.get(name)
    return task if isinstance(task, ConsumerMixin) else None


def consumer_tasks(app_path: str) -> list[ConsumerMixin]:
    """Return all consumer tasks of the app with this import path, or of the current app."""
    app: Any = find_app(app_path) if app_path else compat.current_app_itself()
    compat.import_task_modules(app)
    return [task for task in list(app.tasks.values()) if isinstance(task, ConsumerMixin)]


def _create_attempt(task: ConsumerMixin, *args: Any) -> Any:
    """Return an ``EventAttempt``. Checks and ``migrate`` list the consumers, but need not import it."""
    from django_outbox.brokers.celery.attempt import EventAttempt

    return EventAttempt(task, *args)


def _handler_for(run: Any) -> Handler:
    """Return ``run``, or a function that passes it the payload if ``pydantic=True`` expects that."""

    def with_payload(message: Message, *args: Any, **kwargs: Any) -> object:
        __traceback_hide__ = True
        from django_outbox.event_types.erased_instances import with_erased

        return run(with_erased(models[0], message.payload), *args, **kwargs)

    models = _payload_models(run) if compat.uses_pydantic(run) else []
    return with_payload if models else cast("Handler", run)


def _payload_models(run: Any) -> list[Any]:
    """Return the Pydantic models of the payload with which the first argument is annotated."""
    signature = inspect.signature(run, annotation_format=Format.FORWARDREF)
    first = next(iter(signature.parameters.values()), None)
    if first is None:
        return []
    annotation = first.annotation
    with contextlib.suppress(NameError, AttributeError, TypeError):  # Celery does the same.
        annotation = get_type_hints(run).get(first.name)
    models = [hint for hint in (annotation, *get_args(annotation)) if hasattr(hint, "model_fields")]
    # A model can also read the attributes of the Message itself.
    return [
        model
        for model in models
        if not (model.model_config.get("from_attributes") and "payload" in model.model_fields)
    ]


def _is_not_for_celery_to_retry(error: object) -> bool:
    """Return whether ``retry()`` must raise the error unchanged, even with ``autoretry_for=(Exception,)``.

    This is true if the handler has chosen what happens to the message, if a database or a key
    provider is down, if the database aborted the transaction, or if the message is about an erased person.
    """
    if isinstance(error, RejectMessage | RetryMessage | PostponeMessage | JournalError):
        return True
    tests = (lost_connection, is_disk_full, is_retryable, provider_outage, is_about_erased)
    return isinstance(error, BaseException) and any(test(error) for test in tests)


def _seconds_until(eta: datetime) -> float:
    return max((maybe_make_aware(eta) - datetime.now(UTC)).total_seconds(), 0.0)


def _is_same_event(given: object, event: Message) -> bool:
    return isinstance(given, Message) and given.id == event.id
