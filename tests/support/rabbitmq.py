"""A real RabbitMQ for tests: a virtual host of the session's own, and where that would hurt others
(alarms, limits, being stopped) a whole node of its own.

tests/conftest.py makes the fixtures known.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import tempfile
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlsplit, urlunsplit
from uuid import UUID, uuid4

import pika
import pytest

from tests.support import services
from tests.support.certificates import Authority
from tests.support.ports import free_port, listens
from tests.support.proxy import TcpProxy
from tests.support.threads import wait_until

_LIB = Path("/usr/lib/rabbitmq/bin")


def blocking_connection(url: str) -> Any:
    """A connection for what a test says word by word."""
    with warnings.catch_warnings():
        # Since pika 1.5, in favour of a class that pika 1.4 does not have. It goes with pika 2.
        warnings.filterwarnings("ignore", "BlockingConnection is deprecated", DeprecationWarning)
        return pika.BlockingConnection(pika.URLParameters(url))


@dataclass
class Broker:
    """One virtual host, with what tests ask of it. Names made here are unique."""

    url: str
    _connection: Any = field(default=None, repr=False)
    _channel: Any = field(default=None, repr=False)

    @property
    def host(self) -> str:
        return urlsplit(self.url).hostname or ""

    @property
    def port(self) -> int:
        return urlsplit(self.url).port or 5672

    def through(self, proxy: TcpProxy) -> str:
        """The URL of this virtual host by way of the proxy."""
        parts = urlsplit(self.url)
        userinfo = parts.netloc.rpartition("@")[0]
        return urlunsplit(parts._replace(netloc=f"{userinfo}@127.0.0.1:{proxy.port}"))

    @contextmanager
    def proxy(self) -> Iterator[TcpProxy]:
        """A proxy in front of this broker."""
        with TcpProxy(self.host, self.port) as proxy:
            yield proxy

    @property
    def channel(self) -> Any:
        """A channel for the test itself, made anew where the last one is gone."""
        if self._channel is None or not self._channel.is_open:
            self.disconnect()
            self._connection = blocking_connection(self.url)
            self._channel = self._connection.channel()
        try:
            self._connection.process_data_events(0)
        except pika.exceptions.AMQPError:
            self._channel = None
            return self.channel
        return self._channel

    def disconnect(self) -> None:
        with suppress(Exception):
            self._connection.close()
        self._connection = self._channel = None

    def exchange(self, kind: str = "topic") -> str:
        """Declare an exchange."""
        name = f"ex.{uuid4().hex[:12]}"
        self.channel.exchange_declare(name, kind, durable=True)
        return name

    def queue(self, exchange: str, *patterns: str, **arguments: Any) -> str:
        """Declare a durable queue bound to the exchange (by ``#`` where no pattern is given)."""
        name = f"q.{uuid4().hex[:12]}"
        named = {f"x-{key.replace('_', '-')}": value for key, value in arguments.items()}
        self.channel.queue_declare(name, durable=True, arguments=named)
        for pattern in patterns or ("#",):
            self.channel.queue_bind(name, exchange, pattern)
        return name

    def remove(self, exchange: str, *queues: str) -> None:
        """Delete what was declared, where the virtual host outlives the test."""
        for queue in queues:
            self.channel.queue_delete(queue)
        self.channel.exchange_delete(exchange)

    def count(self, queue: str) -> int:
        """How many messages are ready in the queue."""
        ready: int = self.channel.queue_declare(queue, passive=True).method.message_count
        return ready

    def take(self, queue: str) -> list[tuple[Any, bytes]]:
        """Take everything out of the queue, as (properties, body)."""
        taken = []
        while True:
            method, properties, body = self.channel.basic_get(queue, auto_ack=True)
            if method is None:
                return taken
            taken.append((properties, body))

    def ids(self, queue: str) -> list[UUID]:
        """Take everything out of the queue, as message ids."""
        return [UUID(properties.message_id) for properties, _ in self.take(queue)]


@pytest.fixture(scope="session")
def rabbitmq_vhost() -> Iterator[Broker]:
    """A virtual host of this session on the shared broker, removed afterwards.

    Where ``rabbitmqctl`` is not at hand, the virtual host of the URL, with unique names.
    """
    services.require(services.AMQP_URL, "RabbitMQ")
    name = services.session_name()
    if not rabbitmqctl("add_vhost", name):
        broker = Broker(services.AMQP_URL)
        yield broker
        broker.disconnect()
        return
    parts = urlsplit(services.AMQP_URL)
    rabbitmqctl("set_permissions", "-p", name, parts.username or "guest", ".*", ".*", ".*")
    broker = Broker(urlunsplit(parts._replace(path=f"/{quote(name, safe='')}")))
    try:
        yield broker
    finally:
        broker.disconnect()
        rabbitmqctl("delete_vhost", name)


@pytest.fixture
def rabbitmq(rabbitmq_vhost: Broker) -> Iterator[Broker]:
    """The session's virtual host."""
    yield rabbitmq_vhost
    rabbitmq_vhost.disconnect()


@pytest.fixture
def rabbitmq_publisher(rabbitmq: Broker) -> Iterator[Callable[..., Any]]:
    """Makes publishers to an exchange of the session's virtual host, with more options as wanted."""
    # The fault runner imports this module without setting up Django.
    from django_outbox.publishers.rabbitmq import RabbitMQPublisher

    made: list[RabbitMQPublisher] = []

    def of(exchange: str, **options: Any) -> RabbitMQPublisher:
        made.append(
            RabbitMQPublisher("test", {"URL": rabbitmq.url, "EXCHANGE": exchange, **options})
        )
        return made[-1]

    yield of
    for publisher in made:
        publisher.close()


@contextmanager
def impatient(publisher: Any, confirm_timeout: float = 0, **connection: Any) -> Iterator[None]:
    """Short time-outs for the step that has to run into them: what has to succeed keeps the usual ones."""
    usual = publisher._options
    publisher._options = replace(
        usual,
        confirm_timeout=confirm_timeout or usual.confirm_timeout,
        connection=replace(usual.connection, **connection),
    )
    try:
        yield
    finally:
        publisher._options = usual


#: Two timers end a connection that is not answered. For a process that was held up both are due.
NO_ANSWER = "(no answer in time|no connection within)"


def rabbitmqctl(*arguments: str) -> bool:
    """Run ``rabbitmqctl`` on the broker of the session; whether it is there and did as told."""
    if shutil.which("rabbitmqctl") is None:
        return False
    done = subprocess.run(["rabbitmqctl", "-q", *arguments], capture_output=True, timeout=60)
    return done.returncode == 0


#: Bodies larger than this close the channel, and headers larger than that the connection.
NODE_MAX_MESSAGE_SIZE = 64 * 1024
NODE_FRAME_MAX = 16 * 1024


#: Seconds for what starts an Erlang machine: where processors are short, that takes minutes.
_PATIENCE = 600


class Node:
    """A RabbitMQ node of the test session: its limits are low, and it may be stopped and starved.

    It has the plugins for certificate logins, consistent hashing, STOMP and the management API.
    """

    def __init__(self, base: Path) -> None:
        self._base = base
        self.port = free_port()
        self._name = f"outbox_{os.getpid()}@localhost"
        self._process: subprocess.Popen[bytes] | None = None
        self.broker = Broker(f"amqp://guest:guest@127.0.0.1:{self.port}/%2F")
        self.tls_port = free_port()
        self.management_port = free_port()
        self.stomp_port = free_port()
        self.authority = Authority(base)
        certificate, key = self.authority.issue("server", "localhost")
        (base / "rabbitmq.conf").write_text(
            f"max_message_size = {NODE_MAX_MESSAGE_SIZE}\n"
            f"frame_max = {NODE_FRAME_MAX}\n"
            f"listeners.tcp.local = 127.0.0.1:{self.port}\n"
            f"listeners.ssl.local = 127.0.0.1:{self.tls_port}\n"
            f"ssl_options.cacertfile = {self.authority.path}\n"
            f"ssl_options.certfile = {certificate}\n"
            f"ssl_options.keyfile = {key}\n"
            "ssl_options.verify = verify_peer\n"
            "ssl_options.fail_if_no_peer_cert = false\n"
            "auth_mechanisms.1 = PLAIN\n"
            "auth_mechanisms.2 = EXTERNAL\n"
            "ssl_cert_login_from = common_name\n"
            "log.console = false\n"
            "management.tcp.ip = 127.0.0.1\n"
            f"management.tcp.port = {self.management_port}\n"
            f"stomp.listeners.tcp.1 = 127.0.0.1:{self.stomp_port}\n"
        )
        (base / "enabled_plugins").write_text(
            "[rabbitmq_auth_mechanism_ssl, rabbitmq_consistent_hash_exchange, rabbitmq_management,"
            " rabbitmq_stomp].\n"
        )
        self._environment = {
            **os.environ,
            "HOME": str(base),
            "RABBITMQ_NODENAME": self._name,
            "RABBITMQ_DIST_PORT": str(free_port()),
            "RABBITMQ_CONFIG_FILE": str(base / "rabbitmq"),
            "RABBITMQ_CONF_ENV_FILE": str(base / "none"),
            "RABBITMQ_MNESIA_BASE": str(base / "data"),
            "RABBITMQ_LOG_BASE": str(base / "log"),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(base / "enabled_plugins"),
            # Bound to a processor, a scheduler waits for that one while the other is free.
            "RABBITMQ_SCHEDULER_BIND_TYPE": "u",
            "RABBITMQ_PID_FILE": str(base / "pid"),
        }

    @staticmethod
    def require() -> None:
        """Skip the running test if RabbitMQ is not installed, or fail it if ``CI`` is set."""
        if not (_LIB / "rabbitmq-server").exists():
            services.do_without("there is no rabbitmq-server to start a node of our own")

    def start(self) -> None:
        """Start the whole node. Its ports are the last that it opens."""
        self._process = subprocess.Popen(
            [_LIB / "rabbitmq-server"],
            env=self._environment,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        for port in (self.port, self.tls_port, self.management_port, self.stomp_port):
            wait_until(partial(listens, port), "the node is up", every=0.1, patience=_PATIENCE)

    def restart(self) -> None:
        """Stop RabbitMQ and start it again. Exchanges, queues and their messages stay."""
        self.broker.disconnect()
        self.control("eval", "ok = rabbit:stop(), ok = rabbit:start().")

    def kill(self) -> None:
        """End the whole node at once. Nobody needs it again."""
        self.broker.disconnect()
        if self._process is not None:
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()

    def control(self, *arguments: str) -> str:
        """Run ``rabbitmqctl`` on this node, which takes minutes on a busy machine; what it prints."""
        done = subprocess.run(
            [_LIB / "rabbitmqctl", "-q", *arguments],
            env=self._environment,
            check=True,
            capture_output=True,
            text=True,
            timeout=_PATIENCE,
        )
        return done.stdout

    @contextmanager
    def suspended(self, queue: str) -> Iterator[None]:
        """A classic queue that takes messages and confirms none, until the block ends."""
        evaluate = (
            f'{{ok, Q}} = rabbit_amqqueue:lookup(rabbit_misc:r(<<"/">>, queue, <<"{queue}">>)),'
            " sys:{}(amqqueue:get_pid(Q))."
        )
        self.control("eval", evaluate.replace("{}", "suspend"))
        try:
            yield
        finally:
            self.control("eval", evaluate.replace("{}", "resume"))

    @contextmanager
    def consumer_timeout(self, seconds: float) -> Iterator[None]:
        """How long connections that are made in this block may owe an ack."""
        setting = "application:set_env(rabbit, {}, {}), "
        self.control(
            "eval",
            setting.format("consumer_timeout", round(seconds * 1000))
            + setting.format("channel_tick_interval", 200)
            + "ok.",
        )
        try:
            yield
        finally:
            self.control(
                "eval",
                setting.format("consumer_timeout", 1_800_000)
                + setting.format("channel_tick_interval", 60_000)
                + "ok.",
            )

    @contextmanager
    def memory_alarm(self) -> Iterator[None]:
        """As if memory had run out, until the block ends."""
        self.control("set_vm_memory_high_watermark", "absolute", "1")
        try:
            yield
        finally:
            self.control("set_vm_memory_high_watermark", "0.4")


@pytest.fixture(scope="session")
def rabbitmq_node() -> Iterator[Node]:
    """A node of the session's own, started once and removed afterwards."""
    Node.require()
    base = Path(tempfile.mkdtemp(prefix="outbox_rabbitmq_"))
    node = Node(base)
    try:
        node.start()
        yield node
    finally:
        node.kill()
        shutil.rmtree(base, ignore_errors=True)
