"""Send a call whose ``connection`` or ``producer`` leads to another broker than the app's.

Relays know only the app's broker, so such a call is never stored. It waits for the commit in memory.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import nullcontext
from functools import partial
from typing import Any, Final

from django_outbox.brokers.celery.state import is_resending, running_handler, uses_outbox
from django_outbox.databases import Database, database_for, outbox_alias
from django_outbox.databases.event_loops import hiding_event_loop, uses_greenlets
from django_outbox.durable import refusals
from django_outbox.durable.calls.bypass import Bypass, explain, is_excluded, report_bypass
from django_outbox.durable.calls.keys import KEY_OPTION
from django_outbox.durable.calls.origin import note_origin
from django_outbox.durable.calls.snapshots import copy_of, require_broker, snapshot
from django_outbox.durable.calls.storing import details_of
from django_outbox.durable.calls.task_classes import is_for_outbox
from django_outbox.durable.calls.writing import has_transaction
from django_outbox.durable.matching import is_durable
from django_outbox.durable.results import note_uncommitted
from django_outbox.durable.transactions import needs_commit
from django_outbox.exceptions import CallNotStored
from django_outbox.foundation.orm.transactions import on_commit

#: The transport options that select other queues at the same address.
_SELECTORS: Final = (
    "data_folder_out",
    "global_keyprefix",
    "master_name",
    "predefined_queues",
    "queue_name_prefix",
    "region",
)


def is_for_other_broker(app: Any, name: str, connection: Any) -> bool:
    """Return whether the task is not excluded, and the connection leads to none of the app's URLs."""
    return not is_excluded(name) and _address(connection) not in map(_address, _own(app))


def _own(app: Any) -> Iterator[Any]:
    yield app.producer_pool.connections.connection  # This is the usual case, and costs nothing.
    for own in app.connection_for_write(), app.connection_for_read():
        yield own
        for url in own.alt:
            own.switch(url)
            yield own


def _address(connection: Any) -> object:
    # kombu fills in the defaults when it copies or opens a connection.
    transport = connection.transport
    host = "localhost" if connection.hostname in (None, "", "127.0.0.1") else connection.hostname
    port = connection.port or transport.default_connection_params.get("port")
    path = connection.virtual_host or "/"
    if transport.driver_type == "redis":
        path = path.strip("/") or "0"
    account = connection.userid if transport.driver_type == "sqs" else None
    selected = [connection.transport_options.get(name) or None for name in _SELECTORS]
    return transport.driver_type, host, port, path, account, selected


def send_to_other_broker(
    app: Any,
    send: Callable[..., Any],
    producer: Any,
    name: str,
    message: Any,
    options: Mapping[str, Any],
) -> Any:
    """Send the call, but only after the commit if it would otherwise have been stored in a transaction.

    :raises CallNotStored: The call has a key, or its durable task needs something else that only a
        stored call has.
    """
    __traceback_hide__ = True
    if is_covered := is_for_outbox(app, name):
        _refuse_promises(app, name, message, has_key=KEY_OPTION in options)
        note_origin(name, message.headers, is_stored=False)
        report_bypass(name, Bypass.OTHER_BROKER)
    kept = snapshot(app, message, options)
    connection = producer.connection
    later = partial(_send_on_copy, app, send, connection, name, kept, options)

    def wait(database: Database) -> None:
        require_broker(connection)
        wait_for_commit(message, later, database)

    if (handler := running_handler.get()) and handler.tie(app, name, message, wait):
        return None
    if is_covered and not is_resending():
        with hiding_event_loop() if uses_greenlets() else nullcontext():
            database = database_for(outbox_alias())
            if has_transaction(database) and not _survives_rollback(app, database):
                return wait(database)
    return send(producer, name, message, **options)


def wait_for_commit(message: Any, send: Callable[[], object], database: Database) -> None:
    """Call ``send`` after the commit, and refuse until then to wait for the call's result."""
    if not database.must_roll_back:
        note_uncommitted(database, details_of(message)["id"])
        on_commit(send, database.alias)


def _survives_rollback(app: Any, database: Database) -> bool:
    """Return whether the transaction has failed, and ``DURABLE`` would store the call beside it."""
    return database.must_roll_back and not (uses_outbox(app) or needs_commit(app))


def _refuse_promises(app: Any, name: str, message: Any, *, has_key: bool) -> None:
    __traceback_hide__ = True
    promises = refusals.promises_of(app.tasks.get(name), message.headers, has_key=has_key)
    # Celery would drop a task whose retry is refused.
    if has_key or (promises and not is_resending() and is_durable(app, name)):
        advice = "Omit connection and producer, or list the task in OUTBOX['CELERY']['EXCLUDE']"
        raise CallNotStored(name, f"{explain(Bypass.OTHER_BROKER)}. {advice}", promises)


def _send_on_copy(
    app: Any,
    send: Callable[..., Any],
    connection: Any,
    name: str,
    message: Any,
    options: Mapping[str, Any],
) -> None:
    """Send on a connection of its own, because the caller's is closed or back in its pool by now."""
    __traceback_hide__ = True
    with copy_of(connection) as copy:
        send(app.amqp.Producer(copy, auto_declare=False), name, message, **options)
