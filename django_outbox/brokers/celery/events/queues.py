"""Add the queues of consumer tasks to a Celery app.

This module can be imported before Django has its settings.

A queue for events must not change how other tasks run. But if ``task_queues`` contains any queue,
Celery no longer adds the default queue, and if it contains a quorum queue, a few tasks with a
countdown can block any worker. ``add_consumer_queue()`` therefore keeps the default queue, and
hides a quorum queue from all workers except those that name it with ``-Q``.

The events' queue cannot be the default queue, because expired tasks would become dead letters.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary

import click
from celery import Celery, signals
from celery.app.amqp import AMQP
from kombu import Exchange, Queue

from django_outbox.brokers.celery.log import logger
from django_outbox.brokers.celery.project import is_on_rabbitmq, project_app
from django_outbox.brokers.celery.state import receiving_apps
from django_outbox.conf import has_receive_setting, outbox_settings
from django_outbox.exceptions import ImproperlyConfiguredOutbox

if TYPE_CHECKING:
    from django_outbox.brokers.rabbitmq.topology import Topology


_TYPE: Final = "x-queue-type"


@dataclass(slots=True)
class AddedQueues:
    """What this module has changed in the configuration of one app."""

    needed: set[str] = field(default_factory=set)
    """The queues that the app's workers are meant to know."""
    on_request: set[str] = field(default_factory=set)
    """The quorum queues that a worker reads only if its option ``-Q`` names them."""
    requested: Collection[str] = ()
    """The queues that ``-Q`` names for the worker in this process."""
    to_store: set[str] = field(default_factory=set)
    """The queues of the durable inbox that the worker in this process reads. Celery does not consume them."""
    reads_default: bool = False
    """Whether the workers read the app's default queue before any queue was added."""


class _EventQueue(Queue):
    """A queue that ``app.control.purge()`` and ``worker --purge`` leave alone, because its events would be lost."""

    def purge(self, nowait: bool = False) -> int:
        return 0


#: The changes to each app. They are made when the app loads its configuration.
added: WeakKeyDictionary[Celery, AddedQueues] = WeakKeyDictionary()


def add_consumer_queue(app: Celery, name: str) -> None:
    """Make the app's workers read the queue of your consumer tasks beside their usual queues.

    The app's other queues, its default queue and its routes do not change. Call this function at the
    end of the module that creates the app.

    On RabbitMQ, define the queue in ``OUTBOX["TOPOLOGY"]``. If it is a quorum queue and the app has no
    other, only a worker that is started with ``-Q name`` reads it, because a quorum queue changes
    how Celery handles all tasks of a worker.

    :param app: The project's Celery app.
    :param name: The name of the queue, as in the ``QUEUE`` option of the publisher.
    :raises ImproperlyConfiguredOutbox: ``name`` is empty or is not a string.
    """
    if not (isinstance(name, str) and name):
        raise ImproperlyConfiguredOutbox(
            'add_consumer_queue() takes the name of one queue: add_consumer_queue(app, "ledger").'
        )

    def add() -> None:
        if _is_purge_command():  # It empties every queue of the app, unless -Q names some.
            return
        changes, known = _changes_of(app), configured_queues(app)
        planned = _topology().queue_of(name) if is_on_rabbitmq(app) else None
        queues: list[Queue]
        if planned is None:
            queues = [] if name in known else [_EventQueue(name, Exchange(name), routing_key=name)]
            changes.needed.add(name)
        else:
            names = planned.names if name == planned.name else (name,)
            is_hidden = planned.kind == "quorum" and not quorum_queues(known.values())
            kind = None if is_hidden else planned.kind
            # Celery sends a task straight to a queue that has a direct exchange. It would replace a
            # nameless exchange with the app's default, which can have another type.
            queues = [_existing(each, Exchange(each, no_declare=True), kind) for each in names]
            changes.needed.update(names)
            changes.on_request.update(names if is_hidden else ())
        _set_queues(app, list((known | {each.name: each for each in queues}).values()))

    _when_configured(app, add)
    receiving_apps.add(app)


def add_received_queues() -> None:
    """Add the queues in ``OUTBOX["CELERY"]["RECEIVE_FROM"]`` to the project's app."""
    with suppress(ImproperlyConfiguredOutbox):  # The system checks report it.
        for name in outbox_settings().celery.receive_from:
            add_consumer_queue(project_app(), name)


def configured_queues(app: Celery) -> dict[str, Any]:
    """Return the queues that a worker without the option ``-Q`` finds in the app's configuration."""
    # app.amqp.queues is cached, so using it would make Celery ignore later changes of the settings.
    amqp: Any = AMQP(app)
    return dict(amqp.Queues(app.conf.task_queues))


def quorum_queues(queues: Iterable[Any]) -> list[str]:
    """Return the names of those kombu queues that Celery treats as quorum queues."""
    return [each.name for each in queues if (each.queue_arguments or {}).get(_TYPE) == "quorum"]


def queue_of_delivery(app: Any, delivery: Mapping[str, Any]) -> str:
    """Return the name of the worker's queue that a message came from, which kombu does not report."""
    exchange, key = delivery.get("exchange"), delivery.get("routing_key")
    if not exchange:
        return str(key)

    def likeness(queue: Any) -> tuple[bool, ...]:
        return max(
            (getattr(each.exchange, "name", "") == exchange, each.routing_key == key)
            for each in (queue, *queue.bindings)
        )

    return str(
        max(list((app.amqp.queues.consume_from or app.amqp.queues).values()), key=likeness).name
    )


def _existing(name: str, exchange: Exchange, kind: str | None) -> Queue:
    """Describe a queue of the topology to Celery, which must not declare it."""
    arguments = {_TYPE: kind} if kind else None
    return _EventQueue(name, exchange, routing_key=name, no_declare=True, queue_arguments=arguments)


def _is_purge_command() -> bool:
    command = click.get_current_context(silent=True)
    return command is not None and command.find_root().invoked_subcommand == "purge"


def _when_configured(app: Any, change: Callable[[], None]) -> None:
    added.setdefault(app, AddedQueues())
    if app.configured:
        change()
    else:
        app.on_after_configure.connect(lambda **kwargs: change(), weak=False)


def _changes_of(app: Celery) -> AddedQueues:
    changes = added[app]
    changes.reads_default |= app.conf.task_default_queue in configured_queues(app)
    return changes


def _set_queues(app: Any, queues: list[Any]) -> None:
    app.conf.task_queues = queues
    if app.conf.task_queues is not queues:
        # A setting with the app's prefix, such as CELERY_TASK_QUEUES, takes precedence.
        key = f"{app.namespace.rstrip('_')}_task_queues"
        app.conf[key.upper() if app.namespace.isupper() else key] = queues


def _topology() -> Topology:
    from django_outbox.brokers.rabbitmq.topology import topology_without_consumers

    return topology_without_consumers()  # Celery is configured before the consumers are declared.


# The start of a worker.


def note_requested_queues(app: Any, options: Mapping[str, Any]) -> None:
    """Remember the queues that the worker's option ``-Q`` names."""
    if changes := added.get(app):
        names = options.get("queues") or ()
        changes.requested = names.split(",") if isinstance(names, str) else names


def is_storing(app: Any) -> bool:
    """Return whether the app's workers have readers for the queues of ``RECEIVE_FROM``."""
    return has_receive_setting() and app is project_app() and is_on_rabbitmq(app)


def stored_queue_names() -> set[str]:
    """Return the queues of the durable inbox, with each partition listed separately."""
    names: set[str] = set()
    for name in outbox_settings().celery.receive_from:
        queue = _topology().work_queue(name)
        names.update(queue.names if name == queue.name else [name])
    return names


def choose_queues(app: Any) -> None:
    """Leave out the queues that the durable inbox reads, and those that would harm the worker's other tasks."""
    if app not in receiving_apps:
        return
    changes, queues = added[app], app.amqp.queues
    if is_storing(app):
        changes.to_store = stored_queue_names() & set(queues.consume_from)
        queues.deselect(changes.to_store)
    others = sorted(set(queues.consume_from) - changes.needed)
    for name in sorted(changes.on_request & set(queues.consume_from)):
        if others and name not in changes.requested:
            queues.deselect([name])
            logger.warning(
                "This worker does not read the quorum queue %r. Run another worker with -Q %s and a"
                " node name of its own (-n).",
                name,
                name,
                extra={"event": "queue_left_out", "queue": name},
            )
            continue
        # Celery must know the type, because a quorum queue refuses a global prefetch count.
        queues[name].queue_arguments = {_TYPE: "quorum"}
        if others:
            logger.warning(
                "This worker reads the quorum queue %r, so tasks with a countdown or an ETA can block"
                " %s. Read the quorum queue with a worker of its own.",
                name,
                ", ".join(others),
                extra={"event": "quorum_queue_shared", "queue": name},
            )


# The tasks that beat sends.


@signals.before_task_publish.connect(sender="django_outbox.tasks.prune")
@signals.before_task_publish.connect(sender="django_outbox.tasks.relay")
def _expire_in_the_worker(
    routing_key: str, declare: Iterable[Any] | None, properties: dict[str, Any], **kwargs: Any
) -> None:
    """Keep RabbitMQ from turning an expired call of the relay or prune task into a dead letter.

    The worker still discards the call, because its header ``expires`` remains.
    """
    from django_outbox.brokers.rabbitmq.checks import DEAD_LETTER_ARGUMENT, valid_topology

    planned = valid_topology()
    if (planned and (planned.queue_of(routing_key) or planned.other_dead_letter_queues)) or any(
        DEAD_LETTER_ARGUMENT in (getattr(each, "queue_arguments", None) or {})
        for each in declare or ()
    ):
        properties.pop("expiration", None)
