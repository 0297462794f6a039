"""Read bindings and policies from RabbitMQ's management API, because AMQP cannot list them."""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import Any, Final
from urllib.parse import SplitResult, quote, unquote, urlsplit

from django_outbox.brokers.rabbitmq.connection import why_lost
from django_outbox.brokers.rabbitmq.options import ConnectionOptions, TlsOptions
from django_outbox.brokers.rabbitmq.topology import Binding
from django_outbox.publishers.broker import BrokerUnavailable

#: The timeout in seconds for each socket operation of a request.
_TIMEOUT: Final = 10.0
_MEANINGS: Final = {
    401: "it refused the user name or the password, or the user lacks the tag 'management'",
    404: "there is no such virtual host, or no management API at this address",
}


def read_bindings(url: str, connection: ConnectionOptions) -> list[Binding]:
    """Return all bindings in the connection's virtual host.

    ``url`` is the URL of the management API. If it contains no user, the connection's user is used.

    :raises BrokerUnavailable: If the API cannot be read.
    """
    return _read(url, connection, "bindings", lambda answer: [_binding(each) for each in answer])


def read_delivery_limit(url: str, connection: ConnectionOptions, queue: str) -> int | None:
    """Return the delivery limit that a policy sets for a quorum queue, or None if none does.

    :raises BrokerUnavailable: If the management API cannot be read.
    """

    def understand(answer: dict[str, Any]) -> int | None:
        # The key is missing just after the queue is created, and is a list if no policy applies.
        policy = dict(answer.get("effective_policy_definition", ()))
        return policy.get("delivery-limit") if answer["type"] == "quorum" else None

    return _read(url, connection, "queues", understand, quote(queue, safe=""))


def _read[Understood](
    url: str,
    connection: ConnectionOptions,
    kind: str,
    understand: Callable[[Any], Understood],
    name: str = "",
) -> Understood:
    """Fetch resources from the management API, and return ``understand`` applied to the JSON answer.

    ``kind`` is the type of resource, such as "queues". With ``name``, only that resource is
    fetched, and otherwise all in the virtual host. Any failure raises ``BrokerUnavailable``.
    """
    parts, address = urlsplit(url), connection.addresses[0]
    virtual_host = quote(connection.virtual_host or address.virtual_host, safe="")
    user = unquote(parts.username or "") or address.username
    password = unquote(parts.password or "") or address.password
    credentials = b64encode(f"{user}:{password}".encode()).decode()
    try:
        with closing(_client(parts, connection)) as client:
            client.request(
                "GET",
                f"{parts.path.rstrip('/')}/api/{kind}/{virtual_host}/{name}".rstrip("/"),
                headers={"Authorization": f"Basic {credentials}"},
            )
            answer = client.getresponse()
            if answer.status != 200:
                raise _unavailable(parts, _MEANINGS.get(answer.status, f"{answer.status}"))
            return understand(json.load(answer))
    except OSError as error:
        raise _unavailable(parts, why_lost(error)) from None
    except HTTPException, ValueError, KeyError, TypeError:
        raise _unavailable(parts, "the server at this address is not a management API") from None


def _client(parts: SplitResult, connection: ConnectionOptions) -> HTTPConnection:
    host = unquote(parts.hostname or "")
    if parts.scheme == "https":
        context = (connection.tls or TlsOptions()).context()
        return HTTPSConnection(host, parts.port, timeout=_TIMEOUT, context=context)
    return HTTPConnection(host, parts.port, timeout=_TIMEOUT)


def _binding(found: dict[str, Any]) -> Binding:
    is_to_exchange = found["destination_type"] == "exchange"
    return Binding(found["source"], found["destination"], found["routing_key"], is_to_exchange)


def _unavailable(parts: SplitResult, reason: str) -> BrokerUnavailable:
    at = parts.netloc.rpartition("@")[2]
    return BrokerUnavailable(f"RabbitMQ's management API cannot be read from {at}: {reason}.")
