"""The relay connects to the broker that the URL of a Celery app names."""

import socket
import ssl
from contextlib import closing

import pytest
from celery import Celery

from django_outbox.brokers.celery.connection import connection_options
from django_outbox.brokers.rabbitmq.connection import Connection
from django_outbox.brokers.rabbitmq.options import read_connection_options
from tests.support.certificates import Authority


def addresses(broker):
    options = connection_options(Celery(broker=broker, set_as_current=False))
    connection, problems = read_connection_options(options, "test")
    assert problems == []
    return connection.addresses


@pytest.mark.parametrize(
    ("broker", "expected"),
    [
        ("amqp://u:p@[::1]:5673/v", ["[::1]:5673"]),
        ("pyamqp://[::1]//", ["[::1]:5672"]),
        ("amqps://[::1]", ["[::1]:5671"]),
        ("amqp://[::1%25lo]/", ["[::1%lo]:5672"]),
        ("amqp://[::1]:1;amqp://127.0.0.1:2", ["[::1]:1", "127.0.0.1:2"]),
        (["amqp://localhost", "amqp://[::1]:2"], ["localhost:5672", "[::1]:2"]),
    ],
)
def test_hosts_and_ports_are_kept(broker, expected):
    assert [str(address) for address in addresses(broker)] == expected


@pytest.mark.parametrize("failover", ["", ";amqp://localhost"])
def test_special_characters_in_credentials_and_virtual_host_are_kept(failover):
    first = addresses(f"amqp://a%40b:p%2F%25%5B@[::1]/x%20%2Fy%25{failover}")[0]
    found = (first.host, first.username, first.password, first.virtual_host)
    assert found == ("::1", "a@b", "p/%[", "x /y%")


def test_the_relay_reaches_an_ipv6_address():
    try:
        server = socket.create_server(("::1", 0), family=socket.AF_INET6)
    except OSError:
        pytest.skip("this machine has no IPv6 loopback address")
    with server:
        server.settimeout(30)
        app = Celery(broker=f"amqp://[::1]:{server.getsockname()[1]}", set_as_current=False)
        connection = Connection(read_connection_options(connection_options(app), "test")[0], "test")
        with server.accept()[0] as client:
            assert client.recv(4) == b"AMQP"
        connection.close()


@pytest.mark.parametrize(
    "broker",
    [
        "amqp://u:p@mq:5673//",
        "amqps://u:p@mq//",
        "pyamqp://guest@localhost//",
        "amqp://u:p@mq//shop",
        "amqp://u:p@mq/shop",
        "amqp://u:p@one//;amqp://u:p@two:5673//",
        "amqp://",
    ],
)
def test_a_url_in_the_settings_means_what_it_means_to_celery(broker):
    connection, problems = read_connection_options({"URL": broker}, "test")
    assert problems == []
    assert connection.addresses == addresses(broker)


@pytest.mark.parametrize("is_context", [False, True])
def test_the_relay_trusts_an_authority_without_a_key_usage_as_celery_does(tmp_path, is_context):
    authority = Authority(tmp_path, has_key_usage=False)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*authority.issue("broker", "127.0.0.1"))
    ca = str(authority.path)
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(30)
        app = Celery(broker=f"amqp://127.0.0.1:{server.getsockname()[1]}", set_as_current=False)
        app.conf.broker_use_ssl = {"context": {"cafile": ca}} if is_context else {"ca_certs": ca}
        connection = Connection(read_connection_options(connection_options(app), "test")[0], "test")
        with closing(connection), tls.wrap_socket(server.accept()[0], server_side=True) as client:
            assert client.recv(4) == b"AMQP"


def test_a_semicolon_in_a_password_does_not_separate_urls():
    connection, _ = read_connection_options({"URL": "amqp://u:a;b@mq//"}, "test")
    assert [each.password for each in connection.addresses] == ["a;b"]
