"""Translate the RabbitMQ connection of a Celery app into the options of our own publisher."""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Any
from urllib.parse import quote

from celery import Celery

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.project import is_on_rabbitmq, project_app
from django_outbox.brokers.rabbitmq.options import (
    ConnectionOptions,
    host_and_port,
    use_login,
    use_tls,
)


def connection_options(app: Celery) -> dict[str, Any]:
    """Convert the app's RabbitMQ connection settings to the format of ``OUTBOX["PUBLISHERS"]``."""
    connection = app.connection_for_write()
    tls = connection.ssl or connection.transport_cls == "amqps"
    # Connection.as_uri() is of no use here, because it percent-encodes an IPv6 address.
    brokers = [app.connection_for_write(url).info() for url in connection.alt] or [
        connection.info()
    ]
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


@dataclass(frozen=True)
class CeleryConnection(ConnectionOptions):
    """Connection options that log in and use TLS as the app does, so that they work wherever Celery does."""

    app: Any = field(default=None, repr=False)

    @classmethod
    def of(cls, app: Any, options: ConnectionOptions) -> CeleryConnection:
        """Extend the options that were read from the app's ``connection_options()``."""
        return cls(**{each.name: getattr(options, each.name) for each in fields(options)}, app=app)

    def parameters(self, connection_name: str) -> list[Any]:
        """Return pika's parameters for each address, with a password that may have been rotated."""
        connection = self.app.connection_for_write()
        given = connection.info() | connection.transport_options  # As in kombu.
        made = super().parameters(connection_name)
        for each, address in zip(made, self.addresses, strict=True):
            if given["login_method"] == "EXTERNAL":
                use_login(each, None)
            elif callable(given["password"]):
                use_login(each, (address.username, given["password"]()))
            if given["ssl"] or address.tls:
                tls = dict(given["ssl"]) if isinstance(given["ssl"], dict) else {}
                host = tls.get("server_hostname") or address.host
                if "server_hostname" in tls:
                    tls["server_hostname"] = host
                use_tls(each, compat.amqp_tls_context(tls), host)
        return made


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
