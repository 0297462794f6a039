"""Test helpers for asserting which messages were enqueued, and for publishing them.

With pytest, use the ``outbox`` fixture. In a ``TestCase``, add ``OutboxTestMixin`` and use
``self.outbox``. Both are ``Outbox`` objects. They read the outbox table directly, so they work
inside the transaction of a ``TestCase`` and do not see messages that were rolled back.
"""

from __future__ import annotations

import pprint
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from heapq import merge
from operator import attrgetter
from pathlib import PurePath
from typing import TYPE_CHECKING, Any, ClassVar
from unittest import TestCase
from uuid import UUID

from django.apps import apps
from django.db import connections
from django.db.backends.base.creation import TEST_DATABASE_PREFIX
from django.test import TransactionTestCase
from django.test.testcases import DatabaseOperationForbidden
from django.utils import timezone

from django_outbox.conf import TASK_BACKEND, OutboxSettings, outbox_settings
from django_outbox.consumers.registry import all_consumers, is_registered
from django_outbox.databases import current_outbox, database_for, lifecycle, outbox_alias
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.outboxes import listed_aliases
from django_outbox.databases.parking import IS_DUE, IS_DUE_LATER
from django_outbox.deliveries.destinations import (
    database_publishers,
    has_deliveries,
    routed_consumers,
    store_consumers,
)
from django_outbox.deliveries.dispatch import TASK_CONSUMER
from django_outbox.deliveries.own_events import declared_routes
from django_outbox.deliveries.recovery.stages import was_cancelled
from django_outbox.event_types.adapters import EventInstance
from django_outbox.event_types.registry import latest_version
from django_outbox.messages import Message
from django_outbox.messages.routing import (
    CELERY_TASKS,
    DJANGO_TASKS,
    DURABLE_TASKS,
    EVENT_KINDS,
    Kind,
    TopicSelection,
)
from django_outbox.models import (
    Delivery,
    MessageKey,
    Outage,
    OutboxMessage,
    OutboxMessageQuerySet,
    Quota,
    Reply,
    UnsentEvent,
)
from django_outbox.producer.event import NO_PAYLOAD, Event
from django_outbox.producer.placement import named
from django_outbox.producer.validation import topic_of_class
from django_outbox.publishers import locmem
from django_outbox.publishers.base import (
    InProcessPublisher,
    Outcome,
    Publisher,
    Receipt,
)
from django_outbox.publishers.database import DatabasePublisher
from django_outbox.publishers.local import LocalPublisher
from django_outbox.relay.loop import Relay
from django_outbox.signals import consumer_failed
from django_outbox.testing.celery_tasks import (
    PublisherWithTasks,
    celery_publishers,
    log_skipped_tasks,
)
from django_outbox.testing.deliveries import DrainedDeliveries, only_to, raised_by_handler
from django_outbox.testing.expectations import ANYTHING, Expectation, expectation
from django_outbox.testing.messages import make_message
from django_outbox.testing.receiving import (
    has_received,
    prepare_received,
    store_received,
)
from django_outbox.testing.simulation import Recorder

if TYPE_CHECKING:
    from django.tasks.base import Task

    from django_outbox.webhooks.outgoing.capture import CapturedWebhook

#: Limits on the number of messages and of payload characters that a failed assertion prints.
_MESSAGES_SHOWN = 20
_PAYLOAD_SHOWN = 1_000

#: The publisher options that tests use. They confirm messages that no local consumer handles,
#: because those are meant for other services, which do not run in a test.
_LOCAL = {"WITHOUT_CONSUMER": "confirm"}
#: The upper limit of the random retry delay. It is so high that no retry is due during a test.
_NEVER_IN_A_TEST = timedelta(days=365)
_webhooks: list[CapturedWebhook] = []


def forget_captured() -> None:
    """Empty ``locmem.outbox`` and ``Outbox.webhooks``."""
    locmem.outbox.clear()
    _webhooks.clear()


class Outbox:
    """A test helper that inspects and publishes the messages in the outbox table.

    It covers each of ``OUTBOX["DATABASES"]`` that the test may use. Inside ``using_outbox()`` or a
    tenant, it covers only that outbox.
    """

    @property
    def messages(self) -> list[OutboxMessage]:
        """All messages that the project has enqueued, with any status, in the order of enqueuing.

        Calls of Celery tasks that are not durable are included only with ``OutboxCelery``.
        """
        hidden = [Kind.RECEIVED]
        if CELERY_TASKS not in outbox_settings().publishers:
            hidden.append(Kind.CELERY_TASK)
        own = (self._rows(alias).exclude(kind__in=hidden) for alias in self._aliases())
        return list(merge(*(rows.order_by("id") for rows in own), key=attrgetter("created_at")))

    @property
    def cancelled(self) -> list[OutboxMessage]:
        """The messages that were cancelled or replaced. Assertions do not count them as enqueued."""
        return [message for message in self.messages if was_cancelled(message)]

    @property
    def webhooks(self) -> list[CapturedWebhook]:
        """The outgoing webhooks that ``drain()`` has captured in this test, instead of sending them."""
        return list(_webhooks)

    def assert_enqueued(
        self,
        topic: str | type[Any] | EventInstance | Task[..., Any],
        payload: Any = ANYTHING,
        *,
        count: int | None = None,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
    ) -> OutboxMessage:
        """Assert that an event or a task was enqueued, and return the last match.

        :param topic: A topic, a pattern such as ``"order.#"``, the class of an event type, an
            instance of such a class, a Django task or a durable task. With a class or an instance, only messages
            in that class's version match. An instance is also used as the expected payload. If you
            pass ``task.using(…)``, the options that it changes must match too.
        :param payload: The expected payload. A dict needs to contain only the fields that you want
            to check. All other values must be equal. Dates, decimals and UUIDs are compared in
            their JSON form, and encrypted fields are decrypted first. To check the whole payload,
            compare the ``payload`` of the returned message.
        :param count: The exact number of messages that must match. By default, one or more must.
        :param args: All positional arguments of the task. By default, any arguments match.
        :param kwargs: All keyword arguments of the task. By default, any arguments match.
        :returns: The matching ``OutboxMessage`` that was enqueued last.
        :raises AssertionError: If no message matches, or if the number of matches is not ``count``.
            The error lists the stored messages, without the values of personal fields.
        :raises EncryptionError: If the key for an encrypted field is missing.
        :raises TypeError: If ``topic`` is something else, or a task that does not use the outbox.
        :raises ValueError: If ``count`` is less than 1, or ``topic`` is not a valid pattern.
        """
        __tracebackhide__ = True
        if count is not None and count < 1:
            raise ValueError(
                "count must be at least 1. To check that no message was enqueued, use"
                " assert_nothing_enqueued(topic)."
            )
        expected, enqueued = expectation(topic, payload, args, kwargs), self.messages
        found = [each for each in enqueued if not was_cancelled(each) and expected.is_met_by(each)]
        if not found or (count is not None and len(found) != count):
            raise AssertionError(_not_enqueued(expected, count, len(found), enqueued))
        return found[-1]

    def assert_nothing_enqueued(
        self, topic: str | type[Any] | EventInstance | Task[..., Any] | None = None
    ) -> None:
        """Assert that no message was enqueued. Cancelled messages are ignored.

        :param topic: A topic, a pattern, an event class, an event instance or a Django task. If you
            pass one, only the messages that ``assert_enqueued()`` would find are checked, except
            that a class stands for all versions of its topic.
        :raises AssertionError: If a message was enqueued.
        :raises TypeError: If ``topic`` is something else, or a task that does not use the outbox.
        :raises ValueError: If ``topic`` is a string that is neither a topic nor a pattern.
        """
        __tracebackhide__ = True
        if isinstance(topic, type):
            topic = topic_of_class(topic)
        expected = None if topic is None else expectation(topic)
        found = [
            each
            for each in self.messages
            if not was_cancelled(each) and (expected is None or expected.is_met_by(each))
        ]
        if found:
            what = "Nothing" if expected is None else f"No {expected.name}"
            raise AssertionError(f"{what} should have been enqueued.\n{_listed(found)}")

    def receive(
        self,
        topic: str | EventInstance | Event | Message,
        payload: Any = NO_PAYLOAD,
        *,
        task: str = "",
        **options: Any,
    ) -> Message:
        """Store an event of another service in the durable inbox, so that ``drain()`` handles it.

        No broker is used. The assertions and ``messages`` ignore the event, because this project has
        not enqueued it.

        :param topic: A topic, an instance of an event type or an ``Event``. To simulate a duplicate,
            pass the ``Message`` that an earlier call has returned.
        :param payload: The payload, if the first argument is a topic.
        :param task: The name of the only task that gets the event, as if the sender's ``SEND_TO``
            named it. By default, every consumer whose topics match gets the event.
        :param options: The keyword arguments of ``make_message()``. The default ``source`` is
            ``"/another-service"``.
        :returns: The message as it has arrived, with its personal fields encrypted.
        :raises ImproperlyConfiguredOutbox: If ``RECEIVE_FROM`` is not set.
        :raises LookupError: If the app has no such consumer task, or no outbox can store the event.
        :raises MalformedMessage: If a worker would make the event a dead letter instead of storing it.
        :raises TypeError: If you pass a payload or options with a ``Message``.
        """
        __tracebackhide__ = True
        self._aliases()  # This refuses the real database.
        if not isinstance(topic, Message):
            options.setdefault("source", "/another-service")
            message = make_message(topic, payload, **options)
        elif options or payload is not NO_PAYLOAD:
            raise TypeError("receive() takes no payload and no options with a Message.")
        else:
            message = topic.identified()
        store_received(message, task)
        return message

    def drain(
        self,
        publisher: Publisher | None = None,
        *,
        allow_failures: bool = False,
        twice: bool = False,
        late: timedelta = timedelta(0),
        out_of_order: bool = False,
        failing_first: bool = False,
        celery_tasks: bool | Mapping[str, str] | None = None,
    ) -> list[Message]:
        """Publish all due messages, including those that consumers enqueue in the meantime.

        Each message is tried once. A message that fails is either scheduled for a retry or marked
        as dead. To run the retry, call ``make_due()`` and then ``drain()`` again. Durable tasks
        are run, but the calls that ``OutboxCelery`` has stored stay in the table. E-mail is added to
        ``django.core.mail.outbox`` instead of being sent, and incoming webhooks are passed to their
        consumers. Outgoing webhooks are added to ``webhooks``.

        Topics that are routed to the database publisher get their deliveries, which are run too.
        So are the deliveries of the events from ``receive()``, and such an event fails if no consumer
        handles it.

        ``twice``, ``late``, ``out_of_order`` and ``failing_first`` simulate delivery problems that
        occur in production. You can combine them. With any of them, no deliveries are created and
        the consumers are called directly. A received event's deliveries run after that, and repeat
        the calls that have failed.

        :param publisher: The publisher to use. By default, the consumers in this process are called
            directly, regardless of the ``OUTBOX`` setting, so that a test cannot reach a broker by
            accident.
        :param allow_failures: If true, do not raise an error when a message fails.
        :param twice: If true, deliver each message again after it was handled.
        :param late: Move the ``created_at`` of each delivered message back by this duration.
        :param out_of_order: If true, deliver the messages in reverse order. Messages that fail in
            this mode are not retried.
        :param failing_first: If true, let each consumer crash just before it records the message, and
            then deliver the message again. As in production, only the consumer's own transaction is
            rolled back. With ``mode="seen"`` or ``@non_atomic``, all of its changes remain.
        :param celery_tasks: If true, also run the consumer tasks to which a ``CeleryPublisher`` would
            send the events. A dict that maps topic patterns to task names replaces the settings. By
            default, the tasks are skipped and a warning is logged, which ``False`` turns off.
        :returns: The messages that were published, except e-mail, the calls of durable tasks and
            received events. Incoming webhooks are left out too if you pass a ``publisher``.
        :raises AssertionError: If a message was not published or a delivery's handler failed,
            unless ``allow_failures`` is true.
        :raises ValueError: If you pass both ``publisher`` and ``celery_tasks``.
        """
        __tracebackhide__ = True
        recorder = Recorder(
            _chosen_publisher(publisher, celery_tasks),
            twice=twice,
            late=late,
            out_of_order=out_of_order,
            failing_first=failing_first,
        )
        drained: dict[str, UUID | None] = {}
        waiting = self._aliases()
        with _raised_by_consumers(recorder.errors):
            while waiting:
                for alias in waiting:
                    with named(alias if listed_aliases() else None):
                        self._drain_one(recorder, publisher, celery_tasks)
                    drained[alias] = self._latest(alias)
                # A handler may have enqueued a message in an outbox that was already drained.
                waiting = [alias for alias, last in drained.items() if last != self._latest(alias)]
        if publisher is None and celery_tasks is None:
            log_skipped_tasks(recorder.published)
        if recorder.failures and not allow_failures:
            text = "Messages were not published:\n" + "\n".join(recorder.failures)
            raise AssertionError(text) from next(iter(recorder.errors), None)
        return recorder.published

    def run_schedule(self, name: str, scheduled_for: datetime | None = None) -> list[Message]:
        """Enqueue one occurrence of a schedule for the active tenant, and then call ``drain()``.

        The schedule's timing, its pause and ``skip_if_unfinished`` are ignored, and a task's
        deadline counts from now.

        :param name: The name of the schedule.
        :param scheduled_for: The aware datetime that the task or handler sees. The default is
            ``timezone.now()``.
        :returns: The messages that were published.
        :raises LookupError: If no valid schedule has this name.
        :raises ValueError: If ``scheduled_for`` has no time zone.
        :raises AssertionError: If the task or a handler failed.
        """
        __tracebackhide__ = True
        from django_outbox.schedules.occurrences import prepare
        from django_outbox.schedules.registry import schedule_named

        declared = schedule_named(name)
        if scheduled_for is not None and not (
            isinstance(scheduled_for, datetime) and timezone.is_aware(scheduled_for)
        ):
            raise ValueError("scheduled_for must be a datetime with a time zone.")
        alias = self._rows().db
        write = prepare(
            declared, (scheduled_for or timezone.now()).astimezone(UTC), may_be_late=False
        )
        with database_for(alias).atomic():
            write()
        return self.drain()

    def make_due(self) -> int:
        """Make all scheduled messages, and all messages and deliveries that wait for a retry, due
        now.

        Those that a pause is holding are not changed.

        :returns: The number of messages and deliveries that were changed.
        """
        changed = 0
        for alias in self._aliases():
            for rows in (self._rows(alias).pending(), Delivery.objects.using(alias).open()):
                changed += lifecycle.make_due(rows.filter(IS_DUE_LATER))
            if has_deliveries(alias):
                Outage.objects.using(alias).update(probe_at=DatabaseNow())
                Quota.objects.using(alias).update(not_before=DatabaseNow(), held_until=None)
        return changed

    def clear(self) -> None:
        """Delete all messages, deliveries and ``MessageKey`` rows, and empty ``locmem.outbox`` and
        ``webhooks``.
        """
        for alias in self._aliases():
            self._rows(alias).delete()
            Delivery.objects.using(alias).delete()
            Outage.objects.using(alias).delete()
            Quota.objects.using(alias).delete()
            MessageKey.objects.using(alias).delete()
            Reply.objects.using(alias).delete()
            UnsentEvent.objects.using(alias).delete()
        forget_captured()

    def _drain_one(
        self,
        recorder: Recorder,
        publisher: Publisher | None,
        celery_tasks: bool | Mapping[str, str] | None,
    ) -> None:
        """Publish the due messages of the current outbox, and run their deliveries."""
        __tracebackhide__ = True
        # Query the table first, so that a test without access to this database fails before a relay
        # is created.
        self._leave_to_relays()
        if publisher is None:
            self._refuse_tasks_without_backend()
        earlier = len(recorder.published)
        own = _publishers_for_documents(recorder, is_local=publisher is None)
        settings = _for_draining(outbox_settings())
        aliases = [] if publisher is not None or recorder.is_simulating else database_publishers()
        aliases = [each for each in aliases if each != DURABLE_TASKS]
        if celery_tasks and _shares_a_route(aliases, celery_tasks):
            aliases = []  # Only the local publisher can call both the consumers and the tasks.
        if aliases:
            settings = only_to(settings, aliases)
            own |= {each: recorder.beside(DatabasePublisher(each, _LOCAL)) for each in aliases}
            for alias in settings.routes.of_kind(*EVENT_KINDS).publishers:
                if alias in aliases:
                    own[alias].published = recorder.published
        deliveries = None
        if aliases or isinstance(publisher, DatabasePublisher):
            store_consumers(routed_consumers() if aliases else all_consumers())
            deliveries = DrainedDeliveries(recorder.failures, all_consumers())
        if has_received():
            prepare_received(recorder)
            deliveries = deliveries or DrainedDeliveries(recorder.failures, all_consumers())
        if DURABLE_TASKS in settings.publishers:  # Such a task runs only from its delivery.
            own[DURABLE_TASKS] = recorder.beside(DatabasePublisher(DURABLE_TASKS, _LOCAL))
            only_calls = [each for each in all_consumers() if each.is_durable]
            deliveries = deliveries or DrainedDeliveries(recorder.failures, only_calls)
        relay = Relay(
            database_for(outbox_alias()),
            settings=settings,
            publisher_for=lambda alias: own.get(alias, recorder),
            runs_schedules=False,
        )
        relay.drain()
        while (
            self._leave_to_relays() or recorder.deliver_held() or (deliveries and deliveries.run())
        ):
            relay.drain()
        if apps.is_installed("django_outbox.webhooks"):
            app: Any = apps.get_app_config("django_outbox_webhooks")
            _webhooks.extend(app.capture(recorder.published[earlier:]))

    def _refuse_tasks_without_backend(self) -> None:
        """Fail if a task is waiting that ``drain()`` would drop, because no consumer runs tasks."""
        __tracebackhide__ = True
        if is_registered(TASK_CONSUMER):
            return
        tasks = self._rows().pending().filter(topic__startswith=f"{DJANGO_TASKS}.")
        if tasks.filter(IS_DUE).exists():
            raise AssertionError(
                f"A Django task is waiting, but no backend in TASKS is {TASK_BACKEND!r}. If you"
                " override TASKS, call drain() while the override is active."
            )

    def _leave_to_relays(self) -> bool:
        """Turn messages meant for Debezium into pending events. Return whether there were any."""
        return lifecycle.leave_to_relays(self._rows()) > 0

    def _aliases(self) -> list[str]:
        """Return the databases whose outboxes this helper covers now."""
        listed = () if current_outbox() else listed_aliases()
        return [each for each in listed if _is_allowed(each)] or [outbox_alias()]

    def _latest(self, alias: str) -> UUID | None:
        return self._rows(alias).order_by("id").values_list("message_id", flat=True).last()

    def _rows(self, alias: str = "") -> OutboxMessageQuerySet:
        return OutboxMessage.objects.using(alias or outbox_alias())


def _is_allowed(alias: str) -> bool:
    """Return False if the running test has not listed this database, or has no test copy of it."""
    if _is_test_database(outbox_alias()) and not _is_test_database(alias):
        return False
    try:
        connections[alias].cursor().close()
    except DatabaseOperationForbidden:
        return False
    return True


class _GuardedOutbox(Outbox):
    """An ``Outbox`` that raises an error instead of using a database that is not a test database.

    It is used in tests that did not declare that they need a database.
    """

    def __init__(self, remedy: str) -> None:
        self._remedy = remedy

    def refuse_real_database(self, alias: str = "") -> None:
        """Raise ``AssertionError`` unless the outbox's alias points to a test database."""
        __tracebackhide__ = True
        alias = alias or outbox_alias()
        if not _is_test_database(alias):
            raise AssertionError(
                f"No test database was created for the alias {alias!r}, so this test would use"
                f" the real outbox. {self._remedy}"
            )

    def _aliases(self) -> list[str]:
        self.refuse_real_database()
        return super()._aliases()

    def _rows(self, alias: str = "") -> OutboxMessageQuerySet:
        self.refuse_real_database(alias)
        return super()._rows(alias)


def _is_test_database(alias: str) -> bool:
    """Return whether the database has a name that Django gives to test databases and their clones."""
    settings = connections[alias].settings_dict
    name, test_name = str(settings["NAME"]), settings["TEST"].get("NAME")
    if test_name:
        path = PurePath(test_name)
        if name == str(test_name) or name.startswith(f"{path.with_suffix('')}_"):
            return True
    return name.startswith((TEST_DATABASE_PREFIX, ":memory:", "file:memorydb_"))


class OutboxTestMixin:
    """A mixin that gives a Django test case an ``Outbox`` object as ``self.outbox``.

    List it before the test case class: ``class InvoiceTests(OutboxTestMixin, TestCase)``.
    """

    outbox: ClassVar[Outbox] = Outbox()

    def __init_subclass__(cls, **kwargs: Any) -> None:
        """Protect the real outbox if the class is not a ``TestCase`` or ``TransactionTestCase``.

        Django's test runner might not create a test database for such a class. Its ``self.outbox``
        therefore works normally on a test database, but raises ``AssertionError`` on any other.
        """
        super().__init_subclass__(**kwargs)
        if type(cls.outbox) in (Outbox, _GuardedOutbox):
            remedy = f"Derive {cls.__name__} from django.test.TestCase or TransactionTestCase."
            has_database = issubclass(cls, TransactionTestCase)
            cls.outbox = Outbox() if has_database else _GuardedOutbox(remedy)
        if issubclass(cls, TestCase):
            _forget_before_each_test(cls)

    def setUp(self) -> None:
        """Empty ``locmem.outbox`` and the list of captured webhooks.

        That also happens before each test, so your own ``setUp()`` need not call this one.
        """
        super().setUp()  # type: ignore[misc]
        forget_captured()


def _forget_before_each_test(cls: type[Any]) -> None:
    """Make the class call ``forget_captured()`` at the start of ``run()``.

    The mixin cannot rely on its ``setUp()``, because a test class may not call ``super()``. It
    cannot define ``run()`` itself either, because it may be listed after ``TestCase``.
    """
    own = vars(cls).get("run")

    def run(self: TestCase, *args: Any, **kwargs: Any) -> Any:
        forget_captured()
        return own(self, *args, **kwargs) if own else super(cls, self).run(*args, **kwargs)

    cls.run = run


class ScriptedPublisher(InProcessPublisher):
    """A publisher for tests that records messages and returns the outcomes that the test chooses.

    :param script: A function that takes a message and returns its ``Outcome``. By default, every
        message is confirmed.
    """

    def __init__(self, script: Callable[[Message], Outcome] | None = None) -> None:
        self.script = script or (lambda message: Outcome.CONFIRMED)
        self.received: list[Message] = []
        self.is_down = False

    def publish(self, messages: Sequence[Message]) -> list[Receipt]:
        """Return a receipt for each message, with the outcome that ``script`` chooses.

        While ``is_down`` is true, no message is recorded and every outcome is ``BROKER_DOWN``.
        """
        if self.is_down:
            return [Receipt(m.id, Outcome.BROKER_DOWN, "scripted") for m in messages]
        self.received.extend(messages)
        receipts = []
        for message in messages:
            outcome = self.script(message)
            reason = "" if outcome is Outcome.CONFIRMED else "scripted"
            receipts.append(Receipt(message.id, outcome, reason))
        return receipts

    def probe(self) -> str:
        """Return an error text if ``is_down`` is true, and an empty string otherwise."""
        return "scripted" if self.is_down else ""


def _chosen_publisher(
    publisher: Publisher | None, celery_tasks: bool | Mapping[str, str] | None
) -> Publisher:
    """Return the publisher that ``drain()`` uses for events, given these arguments."""
    if not celery_tasks:
        return LocalPublisher("local", _LOCAL) if publisher is None else publisher
    if publisher is not None:
        raise ValueError("drain() takes either a publisher or celery_tasks, but not both.")
    if not isinstance(celery_tasks, bool | Mapping):
        raise TypeError('celery_tasks must be True, or a dict like {"invoice.*": "ledger.book"}.')
    given = celery_tasks if isinstance(celery_tasks, Mapping) else None
    return PublisherWithTasks("local", _LOCAL, given)


def _shares_a_route(aliases: Sequence[str], celery_tasks: bool | Mapping[str, str]) -> bool:
    """Return whether an event for a Celery task can also be routed to one of these publishers."""
    routes = declared_routes()
    if isinstance(celery_tasks, Mapping):
        of_tasks = routes.matching(TopicSelection.only(celery_tasks)).routes
    else:
        celery = celery_publishers().keys()
        of_tasks = tuple(route for route in routes.routes if celery & set(route.publishers))
    return any(alias in route.publishers for route in of_tasks for alias in aliases)


def _publishers_for_documents(recorder: Recorder, *, is_local: bool) -> dict[str, Recorder]:
    """Return the publishers that ``drain()`` uses for e-mail and incoming webhooks, by alias.

    E-mail goes to ``django.core.mail.outbox``, and incoming webhooks go to the local consumers. If
    ``is_local`` is true, ``recorder`` already calls those consumers, so only the publishers for
    e-mail are returned.
    """
    routes = outbox_settings().routes
    wrapped: dict[str, Publisher] = {}
    for alias in routes.of_kind(Kind.MAIL).publishers:
        from django_outbox.mail.capture import capturing_publisher  # Only for a project with mail.

        wrapped[alias] = capturing_publisher(alias)
    if not is_local:
        for alias in routes.of_kind(Kind.INCOMING_WEBHOOK).publishers:
            wrapped[alias] = LocalPublisher(alias, _LOCAL)
    return {alias: recorder.beside(each) for alias, each in wrapped.items()}


def _for_draining(settings: OutboxSettings) -> OutboxSettings:
    """Return settings that route no calls of ``OutboxCelery``, and that delay retries beyond the end of a test."""
    retry = settings.retry
    retry = replace(retry, base=_NEVER_IN_A_TEST, cap=_NEVER_IN_A_TEST)
    routes = declared_routes().of_kind(
        *EVENT_KINDS, Kind.MAIL, Kind.INCOMING_WEBHOOK, Kind.DURABLE_TASK
    )
    return replace(settings, retry=retry, routes=routes, breaker_cap=_NEVER_IN_A_TEST)


@contextmanager
def _raised_by_consumers(errors: list[Exception]) -> Iterator[None]:
    """Collect the exceptions that handlers raise, so that a failed test can show a traceback."""

    def remember(error: Exception, **kwargs: Any) -> None:
        if isinstance(raised := raised_by_handler(error), Exception):
            errors.append(raised)

    consumer_failed.connect(remember, weak=False)
    try:
        yield
    finally:
        consumer_failed.disconnect(remember)


def _not_enqueued(
    expected: Expectation, count: int | None, found: int, enqueued: list[OutboxMessage]
) -> str:
    times = "" if count is None else f" {count} time{'' if count == 1 else 's'}, but {found} were"
    lines = [f"{expected.name} should have been enqueued{times}."]
    lines += [f"Expected {name}:\n{_indented(each)}" for name, each in expected.details.items()]
    lines.append(
        f"Messages in the outbox:\n{_listed(enqueued)}" if enqueued else "Nothing was enqueued."
    )
    return "\n".join(lines)


def _listed(messages: list[OutboxMessage]) -> str:
    shown = [
        f"- {m.topic} {m.message_id}{_version_note(m)}{_cancelled_note(m)}\n{_indented(m.payload)}"
        for m in messages
    ]
    more = len(messages) - _MESSAGES_SHOWN
    return "\n".join(shown[:_MESSAGES_SHOWN] + ([f"… and {more} more"] if more > 0 else []))


def _cancelled_note(message: OutboxMessage) -> str:
    return f" ({message.last_error})" if was_cancelled(message) else ""


def _version_note(message: OutboxMessage) -> str:
    is_versioned = (latest_version(message.topic) or message.schema_version) > 1
    return f" (version {message.schema_version})" if is_versioned else ""


def _indented(payload: Any) -> str:
    text = pprint.pformat(payload, width=80, sort_dicts=False)
    if len(text) > _PAYLOAD_SHOWN:
        text = f"{text[:_PAYLOAD_SHOWN]}…"
    return "\n".join(f"    {line}" for line in text.splitlines())
