"""Canaries for django_outbox/brokers/rabbitmq/compat.py. A failure means that pika changed an undocumented part."""

import inspect
import socket
from concurrent.futures import ThreadPoolExecutor

import pika
import pytest
from pika import frame, spec
from pika.adapters.select_connection import IOLoop
from pika.adapters.utils import connection_workflow as workflow
from pika.adapters.utils.selector_ioloop_adapter import SelectorIOServicesAdapter

from django_outbox.brokers.rabbitmq import compat
from django_outbox.foundation.background.agenda import agenda

pytestmark = pytest.mark.canary


def changed(what):
    return (
        f"pika {pika.__version__} changed {what}: update django_outbox/brokers/rabbitmq/compat.py"
    )


def test_our_stream_has_the_methods_that_pika_expects():
    assert not inspect.isabstract(compat._Stream), changed("its stream interfaces")
    ours, theirs = (
        list(inspect.signature(cls.create_streaming_connection).parameters)
        for cls in (compat.IOServices, SelectorIOServicesAdapter)
    )
    assert ours == theirs, changed("create_streaming_connection()")


def test_a_connection_uses_our_stream_counts_bytes_and_reports_close_ok():
    close_ok = frame.Method(0, spec.Connection.CloseOk()).marshal()
    loop, seen, accepted = IOLoop(), [], []
    io = compat.IOServices(loop, None)
    with socket.create_server(("127.0.0.1", 0)) as server:
        connection = pika.SelectConnection(
            pika.ConnectionParameters(*server.getsockname()),
            on_open_error_callback=lambda *_: loop.stop(),
            custom_ioloop=io,
        )

        def answer(*_):
            accepted.append(server.accept()[0])
            accepted[0].sendall(close_ok)

        loop.add_handler(server.fileno(), answer, loop.READ)
        compat.on_close_ok(connection, lambda: (seen.append(True), loop.stop()))
        loop.call_later(30, loop.stop)
        loop.start()
        assert io.stream, changed("how custom_ioloop creates streams")
        assert seen, changed("Connection.callbacks")
        assert compat.bytes_received(connection) == len(close_ok), changed("bytes_received")
        io.stream.cut()
        loop.start()
        accepted[0].close()
        loop.close()


def test_connection_errors_keep_their_causes():
    cause = ConnectionRefusedError()
    phase = workflow.AMQPConnectorSocketConnectError(cause)
    assert cause in compat.wrapped_errors(phase), changed("AMQPConnectorPhaseErrorBase")
    failed = workflow.AMQPConnectionWorkflowFailed([phase])
    assert phase in compat.wrapped_errors(failed), changed("AMQPConnectionWorkflowFailed")


def test_a_timeout_of_the_connector_is_recognised():
    timeout = workflow.AMQPConnectorStackTimeout()
    assert compat.is_connect_timeout(timeout), changed("the names of its timeouts")


def test_a_fork_waits_for_the_lookup_of_an_address(monkeypatch):
    def can_fork():
        is_paused = agenda.pause(0)
        agenda.resume()
        return is_paused

    def look_up(*args, **kwargs):
        with ThreadPoolExecutor() as other:
            seen.append(other.submit(can_fork).result())
        raise socket.gaierror

    def fail(connection, error):
        seen.append("failed")
        loop.stop()

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    loop, seen = IOLoop(), []
    pika.SelectConnection(on_open_error_callback=fail, custom_ioloop=compat.IOServices(loop, None))
    loop.start()
    loop.close()
    assert seen == [False, "failed"], changed("how it looks up an address")
