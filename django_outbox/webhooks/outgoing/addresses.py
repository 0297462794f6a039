"""Decide which URLs and IP addresses a webhook may be sent to. This module does no I/O.

A customer chooses the URL, so a request must not become a way into the project's own network. The tables follow
IANA's registries of special-purpose addresses. ``ipaddress.is_global`` is not used, because it accepts multicast
and IPv6 addresses that embed a private IPv4 address, and its answers depend on the Python version.
"""

from __future__ import annotations

import socket
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from typing import Final
from urllib.parse import urlsplit

MAX_URL_LENGTH: Final = 2000

_GLOBAL_UNICAST: Final = ip_network("2000::/3")
_NOT_PUBLIC: Final = tuple(
    ip_network(each)
    for each in (
        "0.0.0.0/8",  # this network
        "10.0.0.0/8",  # private
        "100.64.0.0/10",  # carrier-grade NAT
        "127.0.0.0/8",  # loopback
        "168.63.129.16/32",  # Azure's platform services
        "169.254.0.0/16",  # link-local, including the metadata services of clouds
        "172.16.0.0/12",  # private
        "192.0.0.0/24",  # protocol assignments
        "192.0.2.0/24",  # documentation
        "192.88.99.0/24",  # 6to4 relays
        "192.168.0.0/16",  # private
        "198.18.0.0/15",  # benchmarks
        "198.51.100.0/24",  # documentation
        "203.0.113.0/24",  # documentation
        "224.0.0.0/3",  # multicast, reserved and broadcast
        "2001::/23",  # protocol assignments, including Teredo
        "2001:db8::/32",  # documentation
        "2002::/16",  # 6to4
        "3fff::/20",  # documentation
    )
)


@dataclass(frozen=True, slots=True)
class AddressPolicy:
    """The rule for which URLs and IP addresses webhooks may be sent to.

    By default, only HTTPS to public addresses is allowed.
    """

    allow_http: bool = False
    allowed: tuple[IPv4Network | IPv6Network, ...] = ()
    """Networks that are allowed although they are not public."""
    denied: tuple[IPv4Network | IPv6Network, ...] = ()
    """Networks that are refused even if they are public or in ``allowed``."""

    def allows(self, address: str) -> bool:
        """Return whether webhooks may be sent to this IP address. Return False for any other text."""
        try:
            parsed = ip_address(address)
        except ValueError:
            return False
        # The operating system connects to the IPv4 address that is embedded in a mapped one.
        target = getattr(parsed, "ipv4_mapped", None) or parsed
        if any(target in network for network in self.denied):
            return False
        return any(target in network for network in self.allowed) or _is_public(parsed)

    def url_problem(self, url: str) -> str | None:
        """Return a code for what is wrong with a webhook URL, or None if it is acceptable.

        The codes are ``malformed``, ``scheme`` (neither HTTPS nor permitted HTTP) and ``address``
        (the host is ``localhost`` or an IP address, and is not allowed). Host names are not
        resolved here, because their addresses can change. Call ``allows`` for each address when
        connecting.
        """
        __traceback_hide__ = True
        if len(url) > MAX_URL_LENGTH or not url.isprintable() or " " in url or "\\" in url:
            return "malformed"
        try:
            parts = urlsplit(url)
            host = (parts.hostname or "").encode("idna").decode().rstrip(".")
            if not host or parts.port == 0 or "%" in host:
                return "malformed"
        except ValueError:
            return "malformed"
        if parts.scheme != "https" and not (parts.scheme == "http" and self.allow_http):
            return "scheme"
        addresses = _addresses_in(host)
        return "address" if addresses and not any(map(self.allows, addresses)) else None


def _is_public(address: IPv4Address | IPv6Address) -> bool:
    if isinstance(address, IPv6Address) and (address not in _GLOBAL_UNICAST or address.scope_id):
        return False
    return not any(address in network for network in _NOT_PUBLIC)


def _addresses_in(host: str) -> list[str]:
    """Return the IP addresses of a host that is an IP address or ``localhost``, without a DNS
    lookup.

    Return an empty list for any other host name.
    """
    if host == "localhost" or host.endswith(".localhost"):
        return ["127.0.0.1", "::1"]
    if ":" in host:
        return [host]
    try:
        # Resolvers also accept forms such as 127.1 and 0x7f000001.
        return [socket.inet_ntoa(socket.inet_aton(host))]
    except OSError:
        return []
