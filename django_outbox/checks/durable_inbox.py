"""System checks for the queues whose events Celery's workers store, and for the lists in ``SEND_TO``.

Each error means that events would be lost or misrouted, so a Celery worker does not start with one.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, Final

from django.core.checks import CheckMessage, Error
from django.core.checks import Warning as CheckWarning
from django.db import Error as DatabaseError
from django.db import connections

from django_outbox.conf import outbox_settings
from django_outbox.databases import outbox_alias
from django_outbox.databases.connecting import temporary_connection
from django_outbox.databases.features import can_partition, uses_sql
from django_outbox.databases.partitioning import partitions_of
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.messages.routing import covers
from django_outbox.models import OutboxMessage

if TYPE_CHECKING:
    from django_outbox.brokers.rabbitmq.options import ConnectionOptions
    from django_outbox.brokers.rabbitmq.topology import Topology

_WITHOUT_CELERY: Final = (
    "Run the same tasks with manage.py outbox_consume --queue NAME. For that, remove RECEIVE_FROM and"
    " add_consumer_queue(), and list the tasks under CONSUMERS for the queue in OUTBOX['TOPOLOGY']."
)


def check_all_tables() -> Iterator[CheckMessage]:
    """Run ``check_tables()`` for every outbox, as a starting worker does. This connects to PostgreSQL."""
    return check_tables(databases=_aliases())


def check_queues(**kwargs: Any) -> Iterator[CheckMessage]:
    """Check that the broker is RabbitMQ, and that the project sends nothing to a queue that it stores."""
    celery = outbox_settings().celery
    for queue in celery.plain_queues:
        if queue in celery.receive_from:
            yield own_plain_queue(queue)
    if (app := _project_app()) is None:
        return
    if not _is_on_rabbitmq(app):
        if not _has_test_settings(app):
            yield from map(list_without_rabbitmq, celery.plain_queues)
            if celery.durable_inbox:
                yield inbox_without_rabbitmq()
        return
    from django_outbox.brokers.rabbitmq.checks import valid_topology

    if celery.receive_from and (planned := valid_topology()):
        yield from _routes_into(app)
        yield from _publishers_into(planned, celery.receive_from)


def check_cluster(**kwargs: Any) -> Iterator[CheckMessage]:
    """Warn if the stored queue would survive the loss of a node, but Celery's workers would not."""
    stored = outbox_settings().celery.receive_from
    app = _project_app()
    if not (stored and app and _is_on_rabbitmq(app)):
        return
    from django_outbox.brokers.rabbitmq.checks import valid_topology
    from django_outbox.brokers.rabbitmq.topology import configured_connection

    planned = valid_topology()
    if not (planned and any(planned.work_queue(name).kind == "quorum" for name in stored)):
        return
    with suppress(ImproperlyConfiguredOutbox):  # Another check reports it.
        if len(configured_connection().addresses) > 1:
            yield from _lost_with_a_node(app)


def _lost_with_a_node(app: Any) -> Iterator[CheckWarning]:
    from django_outbox.brokers.celery.events.queues import configured_queues, quorum_queues

    default = app.conf.task_default_queue
    if default not in quorum_queues(configured_queues(app).values()):
        yield workers_stop_with_node(
            f"their queue {default!r} is not a quorum queue",
            'Set task_default_queue_type to "quorum", and give task_default_queue a new name.',
        )
    if app.conf.worker_enable_remote_control and app.conf.get("control_queue_exclusive"):
        yield workers_stop_with_node(
            "that node keeps their exclusive control queues",
            "Set worker_enable_remote_control to False, or restart each worker under a new name.",
        )


def check_databases(**kwargs: Any) -> Iterator[CheckMessage]:
    """Refuse the durable inbox on MongoDB, which has no deliveries."""
    if _receives_events():
        yield from (inbox_on_mongodb(it) for it in _aliases() if not uses_sql(connections[it]))


def check_tables(
    *, databases: Sequence[str] | None = None, **kwargs: Any
) -> Iterator[CheckMessage]:
    """Refuse the durable inbox on a partitioned table, in which a message id is not unique."""
    if not _receives_events():
        return
    for alias in _aliases():
        if alias in (databases or ()) and _is_partitioned(alias):
            yield inbox_with_partitions(alias)


def _receives_events() -> bool:
    """Return whether the project's workers read a queue of events."""
    if outbox_settings().celery.receive_from:
        return True
    if (app := _project_app()) is None:
        return False
    from django_outbox.brokers.celery.state import receiving_apps

    return app in receiving_apps


def _aliases() -> list[str]:
    aliases = outbox_settings().databases or [outbox_alias()]
    return [each for each in aliases if each in connections]


def _is_partitioned(alias: str) -> bool:
    if not can_partition(connections[alias]):
        return False
    with suppress(DatabaseError), temporary_connection(alias):  # A worker starts without it too.
        return partitions_of(alias, OutboxMessage._meta.db_table) is not None
    return False


def _project_app() -> Any:
    """Return the Celery app, or None if another check reports that it cannot be loaded."""
    if find_spec("celery"):
        from django_outbox.brokers.celery.project import project_app

        with suppress(ImproperlyConfiguredOutbox):
            return project_app()
    return None


def _is_on_rabbitmq(app: Any) -> bool:
    from django_outbox.brokers.celery.project import is_on_rabbitmq

    try:
        return is_on_rabbitmq(app)
    except Exception:  # The client library of another broker is missing.
        return False


def _has_test_settings(app: Any) -> bool:
    """Return whether no message leaves the process, because tasks run eagerly or the broker is in memory."""
    return bool(app.conf.task_always_eager) or str(app.conf.broker_url).startswith("memory://")


def _routes_into(app: Any) -> Iterator[Error]:
    from django_outbox.brokers.celery.events.queues import stored_queue_names
    from django_outbox.brokers.celery.wakeups.routed_queues import routed_queues

    default = app.conf.task_default_queue
    stored = stored_queue_names() - {default}  # E216 reports the default queue.
    found: dict[str, set[str]] = {}
    for name, queue in routed_queues(app):
        if queue in stored:
            found.setdefault(queue, set()).add(name)
    for queue, names in sorted(found.items()):
        yield routed_into_stored_queue(sorted(names), queue, default)


def _publishers_into(planned: Topology, queues: Sequence[str]) -> Iterator[Error]:
    settings = outbox_settings()
    for alias in settings.routes.publishers:
        options = settings.publishers[alias].options
        patterns = [each.pattern for each in settings.routes.routes if alias in each.publishers]
        for queue in () if "TASKS" in options else queues:  # A named task gets each event once.
            if _reaches(options, patterns, planned, queue) and _shares_broker(options):
                yield published_to_stored_queue(alias, queue)


def _reaches(
    options: Mapping[str, Any], patterns: Collection[str], planned: Topology, name: str
) -> bool:
    """Return whether a publisher with these options sends all topics of one of its routes to the queue.

    A route such as "#" may also match topics that only other services send, so an overlap says nothing.
    """
    queue = planned.work_queue(name)
    if options.get("EXCHANGE") != planned.exchange:
        return False
    keys = [options["ROUTING_KEY"]] if options.get("ROUTING_KEY") else patterns
    with suppress(ValueError):  # A routing key need not be a valid pattern.
        return any(covers(queue.patterns, key) for key in keys)
    return False


def _shares_broker(options: Mapping[str, Any]) -> bool:
    """Return whether a publisher with these options connects to the virtual host of the stored queues."""
    from django_outbox.brokers.celery.events.publisher import connection_of_publisher
    from django_outbox.brokers.rabbitmq.topology import configured_connection

    with suppress(Exception):  # The check of the publishers reports a wrong option.
        return bool(_places(connection_of_publisher(options)) & _places(configured_connection()))
    return False


def _places(connection: ConnectionOptions) -> set[tuple[str, int, str]]:
    return {
        (
            "127.0.0.1" if each.host == "localhost" else each.host,
            each.port,
            connection.virtual_host or each.virtual_host,
        )
        for each in connection.addresses
    }


def list_without_rabbitmq(queue: str) -> Error:
    return Error(
        f"OUTBOX['CELERY']['SEND_TO'][{queue!r}] is a list, which needs RabbitMQ as Celery's broker.",
        hint='Use RabbitMQ, or name the tasks in a dict, as in {"invoice.*": "ledger.book_invoice"}.'
        " In test settings, use the broker memory://.",
        id="django_outbox.E360",
    )


def inbox_without_rabbitmq() -> Error:
    return Error(
        "OUTBOX['CELERY']['DURABLE_INBOX'] needs RabbitMQ as Celery's broker, because other brokers"
        " cannot keep the order of events.",
        hint="Use RabbitMQ, or remove DURABLE_INBOX if the order does not matter. In test settings, use the broker memory://.",
        id="django_outbox.E361",
    )


def inbox_on_mongodb(alias: str) -> Error:
    return Error(
        f"Celery's workers store each event for a consumer task, which the MongoDB database {alias!r}"
        " cannot do.",
        hint=_WITHOUT_CELERY,
        id="django_outbox.E362",
    )


def inbox_with_partitions(alias: str) -> Error:
    return Error(
        "Celery's workers store each event for a consumer task, which the partitioned outbox table in"
        f" {alias!r} cannot do.",
        hint=f"{_WITHOUT_CELERY} Or reverse the migration that has partitioned the table, with migrate"
        " --skip-checks.",
        id="django_outbox.E363",
    )


def routed_into_stored_queue(names: Sequence[str], queue: str, default: str) -> Error:
    more = f" and {len(names) - 5} more" if len(names) > 5 else ""
    return Error(
        f"Celery routes {', '.join(map(repr, names[:5]))}{more} to the queue {queue!r}. It is in"
        " RECEIVE_FROM, so workers only store its events, and run no task from it.",
        hint=f"Remove {queue!r} from task_routes, beat_schedule and the tasks' option queue, or name"
        f" another queue there. Then make a worker read that one too, as in -Q {queue},{default}."
        " A worker without -Q reads the default queue and stores the events.",
        id="django_outbox.E364",
    )


def published_to_stored_queue(alias: str, queue: str) -> Error:
    return Error(
        f"OUTBOX['CELERY']['RECEIVE_FROM'] names the queue {queue!r}, to which this project's"
        f" own publisher {alias!r} sends.",
        hint="Route these topics to a DatabasePublisher instead, and give their tasks topics. If other"
        " services need the events too, name both publishers in the route, and remove these topics"
        " from the queue's bindings.",
        id="django_outbox.E365",
    )


def workers_stop_with_node(reason: str, hint: str) -> CheckWarning:
    return CheckWarning(
        f"Celery's workers can exit when a node of RabbitMQ crashes, because {reason}. Received events"
        " then wait.",
        hint=hint,
        id="django_outbox.W370",
    )


def own_plain_queue(queue: str) -> Error:
    return Error(
        f"OUTBOX['CELERY']['SEND_TO'][{queue!r}] is a list, which is for another service, but this"
        " project has the queue in RECEIVE_FROM.",
        hint="Remove the queue from SEND_TO and RECEIVE_FROM, because a task with topics gets the"
        " project's own events without a queue. Or name the task in a dict, as in"
        ' {"invoice.*": "ledger.book_invoice"}.',
        id="django_outbox.E366",
    )
