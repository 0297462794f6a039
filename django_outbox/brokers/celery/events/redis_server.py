"""Inspect the Redis server of a Celery app for settings that can delete its queues."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final
from urllib.parse import parse_qs, urlsplit

from django.conf import settings

from django_outbox.brokers.celery import compat

#: The timeout in seconds for connecting and for the answer.
_TIMEOUT: Final = 2.0
_THIS_HOST: Final = frozenset({"", "localhost", "127.0.0.1", "::1"})


def eviction_policy(app: Any) -> str:
    """Return the server's ``maxmemory-policy`` if it can evict queues, or "" if not or if it is down."""
    timeouts = dict.fromkeys(("socket_timeout", "socket_connect_timeout"), _TIMEOUT)
    options = {**timeouts, "max_retries": 0}
    with suppress(Exception), app.connection_for_write(transport_options=options) as connection:
        client, _ = compat.redis_client(connection.default_channel)
        memory = client.info("memory")  # Managed services often forbid the command CONFIG.
        # The "volatile" policies evict only keys that expire, which queues do not.
        if memory["maxmemory"] and memory["maxmemory_policy"].startswith("allkeys"):
            return str(memory["maxmemory_policy"])
    return ""


def caches_sharing(app: Any) -> Iterator[str]:
    """Yield the aliases of Django's caches whose address is that of the broker's Redis database."""
    urls = app.conf.broker_write_url
    master = app.conf.broker_transport_options.get("master_name")
    brokers = _databases(urls, {})
    if master:  # With Sentinel, django-redis has the master's name in place of a host.
        brokers |= {(master.lower(), 6379, number) for _, _, number in brokers}
    for alias, cache in settings.CACHES.items():
        if re.search("redis|valkey", str(cache.get("BACKEND")), re.IGNORECASE):
            options: Any = cache.get("OPTIONS") or {}
            if brokers & _databases(cache.get("LOCATION") or (), options):
                yield alias


def _databases(urls: Any, options: Mapping[str, Any]) -> set[tuple[str, int, int]]:
    """Return the host or socket, the port and the database number of each URL."""
    found = set()
    for url in re.split("[;,]", urls) if isinstance(urls, str) else urls:
        with suppress(ValueError):  # The client library reports an invalid URL.
            parts = urlsplit(str(url))
            query = {name: values[0] for name, values in parse_qs(parts.query).items()}
            number = query.get("db") or query.get("virtual_host")
            default = options.get("db") or options.get("DB") or 0
            if parts.scheme == "unix" or parts.scheme.endswith("+socket"):
                found.add((parts.path, 0, int(number or default)))
            else:
                host = "localhost" if (parts.hostname or "") in _THIS_HOST else str(parts.hostname)
                found.add(
                    (host, parts.port or 6379, int(number or parts.path.strip("/") or default))
                )
    return found
