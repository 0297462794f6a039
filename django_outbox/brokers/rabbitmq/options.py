"""Parse and validate the options of a RabbitMQ connection, and convert them for pika.

All errors are collected together as (problem, hint) pairs. No error or ``repr`` contains a URL, a
user name or a password. The standard library's URL errors are left out too, because they quote the
URL.
"""

from __future__ import annotations

import os
import re
import socket
import ssl
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final
from urllib.parse import SplitResult, parse_qsl, unquote, urlsplit

import pika
from pika.credentials import ExternalCredentials

from django_outbox.conf import Problem, SettingsReader, WrongValue, seconds, text, unknown_key


def use_login(parameters: pika.ConnectionParameters, login: tuple[str, str] | None) -> None:
    """Make the connection log in with this user and password, or with its certificate if there are none."""
    parameters.credentials = pika.PlainCredentials(*login) if login else ExternalCredentials()


def use_tls(parameters: pika.ConnectionParameters, context: ssl.SSLContext, host: str) -> None:
    """Make the connection use this TLS context, and expect this host name."""
    parameters.ssl_options = pika.SSLOptions(context, host)


def host_and_port(host: str, port: int) -> str:
    """Return ``host:port``, with an IPv6 address in square brackets as in a URL."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


@dataclass(frozen=True, slots=True)
class Address:
    """One broker address, parsed from the ``URL`` option."""

    host: str
    port: int
    tls: bool
    username: str = field(repr=False)
    password: str = field(repr=False)
    virtual_host: str
    overrides: Mapping[str, Any] = field(default_factory=dict)
    """The fields of ``ConnectionOptions`` that the URL's query string overrides."""

    def __str__(self) -> str:
        return host_and_port(self.host, self.port)


@dataclass(frozen=True, slots=True)
class TlsOptions:
    """The ``TLS`` option: certificate files, and whether to verify the broker's certificate."""

    ca: str | None = None
    cert: str | None = None
    key: str | None = None
    verify: bool = True
    server_hostname: str | None = None

    def context(self) -> ssl.SSLContext:
        """Create a client SSL context.

        Raise ``OSError`` or ``ssl.SSLError`` if a file cannot be used.
        """
        made = ssl.create_default_context(cafile=self.ca)
        # Python 3.13 sets this flag, which refuses a CA from "openssl req -x509". Celery does not.
        made.verify_flags &= ~ssl.VERIFY_X509_STRICT
        if not self.verify:
            made.check_hostname = False
            made.verify_mode = ssl.CERT_NONE
        if self.cert:
            made.load_cert_chain(self.cert, self.key)
        return made


@dataclass(frozen=True, slots=True)
class ConnectionOptions:
    """The options for connecting to RabbitMQ. All durations are in seconds."""

    addresses: tuple[Address, ...]
    """The addresses, which are tried in order until one accepts the connection."""
    virtual_host: str | None = None
    """The virtual host, or None to use the one in each URL."""
    heartbeat: int = 30
    """The AMQP heartbeat timeout in seconds.

    The connection is closed if nothing arrives for this long plus five seconds.
    """
    blocked_connection_timeout: float = 300.0
    """The connection is closed if the broker blocks it for this long."""
    socket_timeout: float = 4.0
    """The timeout for opening the TCP connection to one address."""
    stack_timeout: float = 8.0
    """The total timeout for the TCP, TLS and AMQP handshakes, divided among the addresses."""
    tls: TlsOptions | None = None
    client_properties: Mapping[str, Any] = field(default_factory=dict)

    @property
    def connect_timeout(self) -> float:
        """The maximum number of seconds that trying all addresses can take."""
        return sum(each.stack_timeout for each in map(self._for, self.addresses))

    def starting_with(self, address: Address) -> ConnectionOptions:
        """Return these options with the addresses rotated, so that this one is the first."""
        return self._rotated(self.addresses.index(address))

    def ending_with(self, address: Address) -> ConnectionOptions:
        """Return these options with the addresses rotated, so that this one is the last."""
        return self._rotated(self.addresses.index(address) + 1)

    def _rotated(self, steps: int) -> ConnectionOptions:
        return replace(self, addresses=self.addresses[steps:] + self.addresses[:steps])

    def with_heartbeat_up_to(self, seconds: int) -> ConnectionOptions:
        """Return these options with a heartbeat timeout of at most ``seconds``, whatever a URL says."""
        addresses = []
        for address in self.addresses:
            heartbeat = min(self._for(address).heartbeat, seconds)
            overrides = {**address.overrides, "heartbeat": heartbeat}
            addresses.append(replace(address, overrides=overrides))
        return replace(self, addresses=tuple(addresses))

    def for_each_address(self) -> list[ConnectionOptions]:
        """Return one copy of these options for each address, with only that address."""
        return [replace(self, addresses=(address,)) for address in self.addresses]

    def parameters(self, connection_name: str) -> list[pika.ConnectionParameters]:
        """Return pika's connection parameters for each address, in order.

        RabbitMQ's tools show ``connection_name`` followed by this host's name and the process id.

        :raises OSError: If a TLS file cannot be used. This includes ``ssl.SSLError``.
        """
        name = f"{connection_name} {socket.gethostname()}:{os.getpid()}"
        properties = {"connection_name": name, **self.client_properties}
        needs_tls = any(address.tls for address in self.addresses)
        context = (self.tls or TlsOptions()).context() if needs_tls else None
        return [self._parameters(address, context, properties) for address in self.addresses]

    def _parameters(
        self, address: Address, context: ssl.SSLContext | None, properties: dict[str, Any]
    ) -> pika.ConnectionParameters:
        options = self._for(address)
        server_hostname = (self.tls and self.tls.server_hostname) or address.host
        return pika.ConnectionParameters(
            host=address.host,
            port=address.port,
            virtual_host=self.virtual_host or address.virtual_host,
            credentials=pika.PlainCredentials(address.username, address.password),
            heartbeat=options.heartbeat,
            blocked_connection_timeout=options.blocked_connection_timeout,
            socket_timeout=min(options.socket_timeout, options.stack_timeout),
            stack_timeout=options.stack_timeout,
            ssl_options=pika.SSLOptions(context, server_hostname)
            if context and address.tls
            else None,
            client_properties=properties,
            connection_attempts=1,
        )

    def _for(self, address: Address) -> ConnectionOptions:
        """Return the connection options for one address.

        Options in the address's URL take precedence. ``stack_timeout`` is divided by the number of
        addresses, so that there is time to try them all.
        """
        options = replace(self, **address.overrides)
        return replace(options, stack_timeout=options.stack_timeout / len(self.addresses))


_TLS_KEYS: Final = frozenset({"ca", "cert", "key", "verify", "server_hostname"})
_QUERY_KEYS: Final = ("heartbeat", "blocked_connection_timeout", "socket_timeout", "stack_timeout")
#: The schemes of a URL, including those that Celery uses to choose its AMQP library.
_SCHEMES: Final = frozenset({"amqp", "amqps", "pyamqp", "librabbitmq"})
#: Celery separates the URLs of a cluster with semicolons.
_FAILOVER: Final = re.compile(r";(?=\w+://)")
_URL_HINT: Final = (
    "Write amqp://user:password@host:5672/vhost, or amqps:// for TLS. Percent-encode special"
    " characters of user name, password and virtual host: '/' is %2F, '@' is %40. Put an IPv6"
    " address in square brackets: [::1]."
)


def read_connection_options(
    options: Mapping[str, Any], where: str
) -> tuple[ConnectionOptions | None, list[Problem]]:
    """Parse and validate the connection options in a settings dict.

    :param options: The settings. The caller must validate keys outside ``CONNECTION_KEYS``.
    :param where: The name of the setting for error messages, such as
        ``OUTBOX['PUBLISHERS']['default']``.
    :returns: The parsed options, or None if any is invalid, and a list of (problem, hint) pairs.
    """
    reader = SettingsReader(options, where)
    addresses: tuple[Address, ...] = reader.read("URL", _addresses, (), required=_URL_HINT)
    read = ConnectionOptions(addresses, **reader.given(**_OPTIONAL))
    if read.tls and not all(address.tls for address in read.addresses):
        reader.add(
            f"{where} has TLS options, but its URL begins with amqp://, which is not encrypted.",
            "Write amqps:// (port 5671 unless another is given).",
        )
    return (None if reader.problems else read), reader.problems


def _addresses(value: Any) -> tuple[Address, ...]:
    urls = _FAILOVER.split(value) if isinstance(value, str) else value
    if not isinstance(urls, Sequence) or isinstance(urls, bytes) or not urls:
        raise WrongValue("must be a URL or a list of URLs.", _URL_HINT)
    return tuple(_address(url) for url in urls)


def _address(url: Any) -> Address:
    # urllib's errors quote parts of the URL, which could reveal the password.
    try:
        parts = urlsplit(url) if isinstance(url, str) else None
        port = parts.port if parts else None
    except ValueError:
        raise WrongValue(
            "is not a valid URL: its host and port cannot be parsed.", _URL_HINT
        ) from None
    if parts is None or parts.scheme not in _SCHEMES or "://" not in url:
        raise WrongValue("must begin with amqp:// or amqps://.", _URL_HINT)
    if parts.netloc and not parts.hostname:
        raise WrongValue("has no host name.", _URL_HINT)
    if parts.username not in (None, "guest") and parts.password is None:
        raise WrongValue("needs both a user name and a password, or neither.", _URL_HINT)
    tls = parts.scheme == "amqps"
    return Address(
        # The zone of an IPv6 address follows "%25".
        host=unquote(parts.hostname or "localhost"),
        port=port or (5671 if tls else 5672),
        tls=tls,
        username=unquote(parts.username) if parts.username else "guest",
        password=unquote(parts.password) if parts.password else "guest",
        virtual_host=_virtual_host(parts),
        overrides=_query(parts),
    )


def _virtual_host(parts: SplitResult) -> str:
    path = parts.path.removeprefix("/")
    # Celery writes a virtual host that begins with a slash as it is, such as "/" in amqp://host//.
    if "/" in path.removeprefix("/") or parts.fragment:
        raise WrongValue("must have only a virtual host after the port.", _URL_HINT)
    return unquote(path) or "/"


def _query(parts: SplitResult) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for name, value in parse_qsl(parts.query, keep_blank_values=True):
        if name not in _QUERY_KEYS:
            raise WrongValue(
                "has a parameter that is not known.",
                f"Known parameters: {', '.join(_QUERY_KEYS)}. Set anything else as a separate"
                " option.",
            )
        try:
            found[name] = _heartbeat(int(value)) if name == "heartbeat" else seconds(float(value))
        except ValueError, WrongValue:
            raise WrongValue(f"has a parameter {name!r} that is not a usable number.") from None
    return found


def _heartbeat(value: Any) -> int:
    if isinstance(value, bool) or not isinstance(value, int) or not 1 <= value <= 65_535:
        raise WrongValue(
            "must be a whole number of seconds from 1 to 65,535.",
            "Without heartbeats, a broken connection is not detected until something is published.",
        )
    return value


def _properties(value: Any) -> dict[str, Any]:
    if not isinstance(value, Mapping) or not all(isinstance(name, str) for name in value):
        raise WrongValue('must be a dict of client properties: {"product": "billing"}.')
    return dict(value)


def _tls(value: Any) -> TlsOptions:
    if not isinstance(value, Mapping):
        raise WrongValue('must be a dict: {"ca": "/path/ca.pem"}.')
    for name in value:
        if name not in _TLS_KEYS:
            problem, hint = unknown_key("TLS", name, _TLS_KEYS)
            raise WrongValue(f"is wrong: {problem}", hint)
    verify = value.get("verify", True)
    if not isinstance(verify, bool):
        raise WrongValue("['verify'] must be True or False.")
    files = {name: _file(name, value.get(name)) for name in ("ca", "cert", "key")}
    if files["key"] and not files["cert"]:
        raise WrongValue(
            "has a key without a cert.", "Set both 'cert' and 'key' to use a client certificate."
        )
    server_hostname = value.get("server_hostname")
    tls = TlsOptions(**files, verify=verify, server_hostname=server_hostname)
    try:
        tls.context()
    except (OSError, ssl.SSLError) as error:
        raise WrongValue(
            f"cannot be used: {type(error).__name__}.",
            "'ca', 'cert' and 'key' must be PEM files. The key must match the certificate and"
            " must not have a passphrase.",
        ) from None
    return tls


def _file(name: str, value: Any) -> str | None:
    if value is None:
        return None
    if not isinstance(value, (str, os.PathLike)) or not os.path.isfile(value):  # noqa: PTH113 - any path-like
        raise WrongValue(f"[{name!r}] is not a file that can be read.")
    return os.fspath(value)


#: The converter for each connection option except the URL.
_OPTIONAL: Final[Mapping[str, Callable[[Any], Any]]] = {
    "VIRTUAL_HOST": text,
    "HEARTBEAT": _heartbeat,
    "BLOCKED_CONNECTION_TIMEOUT": seconds,
    "SOCKET_TIMEOUT": seconds,
    "STACK_TIMEOUT": seconds,
    "TLS": _tls,
    "CLIENT_PROPERTIES": _properties,
}
#: The names of the connection options. Publishers and consumers accept further options.
CONNECTION_KEYS: Final = frozenset({"URL", *_OPTIONAL})
