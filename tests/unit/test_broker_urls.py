"""The relay connects to the broker that the URL of a Celery app names."""

import socket
import ssl
from contextlib import closing

import pytest
from celery import Celery

from django_outbox.brokers.celery.connection import CeleryConnection, connection_options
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


def parameters_of_calls(**settings):
    app = Celery(set_as_current=False)
    app.conf.update(settings)
    options = CeleryConnection.of(app, read_connection_options(connection_options(app), "test")[0])
    return lambda: options.parameters("test")


def test_the_login_in_separate_settings_applies_to_a_failover_list():
    login = {"broker_user": "shop", "broker_password": "secret", "broker_vhost": "v"}
    found = [
        (each.host, each.credentials.username, each.credentials.password, each.virtual_host)
        for each in parameters_of_calls(broker_url="amqp://one;amqp://two", **login)()
    ]
    assert found == [("one", "shop", "secret", "v"), ("two", "shop", "secret", "v")]


def test_task_calls_use_a_password_that_has_been_rotated():
    passwords = ["old"]
    parameters = parameters_of_calls(broker_url="amqp://mq", broker_password=lambda: passwords[-1])
    passwords.append("new")
    assert parameters()[0].credentials.password == "new"


@pytest.mark.parametrize(
    "settings",
    [
        {"broker_url": "amqps://mq", "broker_login_method": "EXTERNAL"},
        {"broker_url": "amqps://mq?login_method=EXTERNAL"},
        {"broker_url": "amqps://mq", "broker_transport_options": {"login_method": "EXTERNAL"}},
    ],
)
def test_task_calls_log_in_with_a_certificate_if_celery_does(settings):
    assert parameters_of_calls(**settings)()[0].credentials.TYPE == "EXTERNAL"


@pytest.mark.parametrize(
    ("tls", "name"),
    [(True, None), ({"server_hostname": None}, "mq"), ({"server_hostname": "rabbit"}, "rabbit")],
)
def test_task_calls_verify_the_certificate_and_the_name_that_celery_verifies(tls, name):
    [made] = parameters_of_calls(broker_url="amqp://mq", broker_use_ssl=tls)()
    context = made.ssl_options.context
    assert context.verify_mode == ssl.CERT_REQUIRED
    assert (made.ssl_options.server_hostname if context.check_hostname else None) == name


def test_a_semicolon_in_a_password_does_not_separate_urls():
    connection, _ = read_connection_options({"URL": "amqp://u:a;b@mq//"}, "test")
    assert [each.password for each in connection.addresses] == ["a;b"]
