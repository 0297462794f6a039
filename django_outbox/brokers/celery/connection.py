"""Translate the RabbitMQ connection of a Celery app into the options of our own publisher."""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from typing import Any
from urllib.parse import quote

from celery import Celery
from kombu.utils.url import parse_url

from django_outbox.brokers.celery.project import is_on_rabbitmq, project_app
from django_outbox.brokers.rabbitmq.options import host_and_port


def connection_options(app: Celery) -> dict[str, Any]:
    """Convert the app's RabbitMQ connection settings to the format of ``OUTBOX["PUBLISHERS"]``."""
    connection = app.connection_for_write()
    tls = connection.ssl or connection.transport_cls == "amqps"
    # Connection.as_uri() is of no use here, because it percent-encodes an IPv6 address.
    brokers = [parse_url(url) for url in connection.alt] or [connection.info()]
    options: dict[str, Any] = {"URL": [_url(parts, tls=bool(tls)) for parts in brokers]}
    if isinstance(connection.ssl, dict):
        named = {"ca": "ca_certs", "cert": "certfile", "key": "keyfile"}
        named["server_hostname"] = "server_hostname"
        given = {ours: connection.ssl.get(theirs) for ours, theirs in named.items()}
        if context := connection.ssl.get("context"):  # The arguments of create_default_context().
            given["ca"] = context.get("cafile")
        options["TLS"] = {name: value for name, value in given.items() if value}
        options["TLS"]["verify"] = connection.ssl.get("cert_reqs") != ssl.CERT_NONE
    return options


def project_connection() -> dict[str, Any]:
    """Return the ``connection_options`` of the project's app, or {} if its broker is not RabbitMQ."""
    app = project_app()
    return connection_options(app) if is_on_rabbitmq(app) else {}


def _url(parts: Mapping[str, Any], *, tls: bool) -> str:
    """Build an AMQP URL from kombu's connection parameters."""
    secret = parts["password"]() if callable(parts["password"]) else parts["password"]
    user = quote(parts["userid"] or "guest", safe="")
    password = quote(secret or "guest", safe="")
    vhost = quote(parts["virtual_host"] or "/", safe="")
    port = parts["port"] or (5671 if tls else 5672)
    host = quote((parts["hostname"] or "localhost").strip("[]"), safe=":")
    return f"amqp{'s' * tls}://{user}:{password}@{host_and_port(host, port)}/{vhost}"
