"""A cluster of three RabbitMQ 4 nodes, which a test can kill, freeze and cut off from each other."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from uuid import uuid4

import pytest

from tests.support import services
from tests.support.ports import free_port, listens
from tests.support.rabbitmq import Broker
from tests.support.threads import wait_until

#: Where .ci/programs installs it. Debian's RabbitMQ 3.10 handles a lost majority differently.
_PROGRAMS = Path(os.environ.get("TEST_RABBITMQ_PREFIX", "/opt/rabbitmq-server")) / "bin"
#: One scheduler that does not spin, and no listener beyond the loopback interface.
_FRUGAL = (
    "+S 1:1 +sbwt none +sbwtdcpu none +sbwtdio none -kernel inet_dist_use_interface {127,0,0,1}"
)
_PATIENCE = 300


class ClusterNode:
    """One node. Its data survives ``kill()``."""

    def __init__(self, name: str, folder: Path, ports: list[int], shared: dict[str, str]) -> None:
        self.name, self._folder = name, folder
        self.port, between_nodes, of_the_tool = ports
        self.broker = Broker(f"amqp://guest:guest@127.0.0.1:{self.port}/%2F")
        self._process: subprocess.Popen[bytes] | None = None
        self._environment = shared | {
            "RABBITMQ_NODENAME": name,
            "RABBITMQ_NODE_IP_ADDRESS": "127.0.0.1",
            "RABBITMQ_NODE_PORT": str(self.port),
            "RABBITMQ_DIST_PORT": str(between_nodes),
            "RABBITMQ_CTL_DIST_PORT_MIN": str(of_the_tool),
            "RABBITMQ_CTL_DIST_PORT_MAX": str(of_the_tool),
            "RABBITMQ_MNESIA_BASE": str(folder / "data"),
            "RABBITMQ_LOG_BASE": str(folder / "log"),
        }
        folder.mkdir()

    def start(self) -> None:
        """Start the node without waiting, because it may need another one for a majority."""
        with (self._folder / "output").open("ab") as output:
            self._process = subprocess.Popen(
                [_PROGRAMS / "rabbitmq-server"],
                env=self._environment,
                cwd=self._folder,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    def wait_until_up(self) -> None:
        def is_up() -> bool:
            assert self._process.poll() is None, (self._folder / "output").read_text()[-4000:]
            return listens(self.port)

        wait_until(is_up, f"{self.name} is up", every=0.2, patience=_PATIENCE)

    def kill(self) -> None:
        if self._process is not None:
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()
            self._process = None
            wait_until(lambda: not listens(self.port), f"{self.name} has ended")
        self.broker.disconnect()

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Suspend the node. Its port still accepts connections."""
        self.broker.disconnect()
        os.killpg(self._process.pid, signal.SIGSTOP)
        try:
            yield
        finally:
            os.killpg(self._process.pid, signal.SIGCONT)

    @contextmanager
    def cut_off(self) -> Iterator[None]:
        """Separate the node from the other nodes, but not from its clients."""
        others = "rabbit_nodes:list_members() -- [node()]"
        self.evaluate(
            f"Others = {others}, persistent_term:put(others, Others),"
            " [erlang:set_cookie(Other, wrong) || Other <- Others],"
            " [net_kernel:disconnect(Other) || Other <- Others]."
        )
        try:
            yield
        finally:
            self.evaluate(
                "Others = persistent_term:get(others),"
                " [erlang:set_cookie(Other, erlang:get_cookie()) || Other <- Others],"
                " [net_kernel:connect_node(Other) || Other <- Others]."
            )

    def evaluate(self, erlang: str) -> str:
        """Run Erlang code in the node, and return what it prints."""
        done = subprocess.run(
            [_PROGRAMS / "rabbitmqctl", "-q", "eval", erlang],
            env=self._environment,
            capture_output=True,
            text=True,
            timeout=_PATIENCE,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout.strip()


def require_cluster() -> None:
    """Skip the running test if RabbitMQ 4 is not installed, or fail it if ``CI`` is set."""
    if not (_PROGRAMS / "rabbitmq-server").exists():
        services.do_without(f"there is no rabbitmq-server in {_PROGRAMS} to start a cluster")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[list[ClusterNode]]:
    """Three running nodes."""
    require_cluster()
    with running_cluster(tmp_path / "cluster") as nodes:
        yield nodes


@contextmanager
def running_cluster(base: Path) -> Iterator[list[ClusterNode]]:
    """Run three nodes in a new folder. They have their own port mapper, so they cannot meet other nodes."""
    base.mkdir()
    names = [f"{name}@localhost" for name in ("first", "second", "third")]
    (base / ".erlang.cookie").write_text(uuid4().hex)
    (base / ".erlang.cookie").chmod(0o400)
    (base / "plugins").write_text("[].\n")
    (base / "rabbitmq.conf").write_text(
        "cluster_formation.peer_discovery_backend = classic_config\n"
        + "".join(
            f"cluster_formation.classic_config.nodes.{number} = {name}\n"
            for number, name in enumerate(names, 1)
        )
    )
    mapper_port, *ports = (free_port() for _ in range(10))
    shared = {
        "PATH": f"{_PROGRAMS}{os.pathsep}{os.environ['PATH']}",
        "HOME": str(base),
        "LANG": "C.UTF-8",
        "ERL_EPMD_ADDRESS": "127.0.0.1",
        "ERL_EPMD_PORT": str(mapper_port),
        "RABBITMQ_CONF_ENV_FILE": str(base / "none"),
        "RABBITMQ_CONFIG_FILE": str(base / "rabbitmq.conf"),
        "RABBITMQ_ENABLED_PLUGINS_FILE": str(base / "plugins"),
        "RABBITMQ_SCHEDULER_BIND_TYPE": "u",
        "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": _FRUGAL,
        "RABBITMQ_CTL_ERL_ARGS": _FRUGAL,
    }
    nodes = [
        ClusterNode(name, base / name, ports[number::3], shared)
        for number, name in enumerate(names)
    ]
    with ExitStack() as stack:
        mapper = stack.enter_context(subprocess.Popen([_PROGRAMS / "epmd"], env=shared))
        stack.callback(mapper.kill)
        wait_until(partial(listens, mapper_port), "the port mapper is up")
        for node in nodes:
            stack.callback(node.kill)
            node.start()
        for node in nodes:
            node.wait_until_up()
        wait_until(
            lambda: nodes[0].evaluate("length(rabbit_nodes:list_running()).") == "3",
            "the nodes form one cluster",
        )
        yield nodes
