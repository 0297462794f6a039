"""Three nodes of RabbitMQ 4 as the broker of two services."""

from contextlib import contextmanager

from tests.support.proxy import TcpProxy
from tests.support.threads import wait_until

_QUEUE = 'rabbit_misc:r(<<"/">>, queue, <<"ledger">>)'
_LOOKUP = f"{{ok, Queue}} = rabbit_amqqueue:lookup({_QUEUE})"
_READER = (
    '[node(proplists:get_value(channel_pid, Each)) || Each <- rabbit_amqqueue:consumers_all(<<"/">>),'
    f" proplists:get_value(queue_name, Each) == {_QUEUE}, proplists:get_value(active, Each)]."
)
_LEADER = f"{_LOOKUP}, {{ok, _, {{_, Leader}}}} = ra:members(amqqueue:get_pid(Queue))"


class Cluster:
    """The faults ``broker.*`` hit the first node, which the processes prefer."""

    def __init__(self, nodes):
        self.nodes = nodes
        self._first = nodes[0]
        self.broker = self._first.broker
        self.port = tuple(node.port for node in nodes)
        """The ports of all nodes."""

    def url(self, ports):
        return ";".join(f"amqp://guest:guest@127.0.0.1:{port}/%2F" for port in ports)

    def crash(self):
        self._first.kill()
        self.revive(self._first)

    def revive(self, node):
        node.start()
        node.wait_until_up()

    def restart(self):
        self.broker.disconnect()
        self._first.evaluate("ok = rabbit:stop(), ok = rabbit:start().")

    @contextmanager
    def memory_alarm(self):
        self._first.evaluate("vm_memory_monitor:set_vm_memory_high_watermark({absolute, 1}).")
        try:
            yield
        finally:
            self._first.evaluate("vm_memory_monitor:set_vm_memory_high_watermark(0.6).")

    @contextmanager
    def delivery_limit(self, limit):
        """Lower the delivery limit of the events' queue for the block."""
        self._first.evaluate(
            'ok = rabbit_policy:set(<<"/">>, <<"limit">>, <<"^ledger$">>,'
            f' [{{<<"delivery-limit">>, {limit}}}], 0, <<"queues">>, <<"runner">>).'
        )
        try:
            yield
        finally:
            self._first.evaluate('ok = rabbit_policy:delete(<<"/">>, <<"limit">>, <<"runner">>).')

    def node_of_reader(self):
        """Return the node through which a worker reads the events' queue."""
        found = []

        def has_one_reader():
            names = self._first.evaluate(_READER)
            found[:] = [node for node in self.nodes if node.name in names]
            return len(found) == 1

        wait_until(has_one_reader, "the queue has one reader", every=1, patience=180)
        return found[0]

    def make_leader(self, node):
        """Make this node the leader of the events' queue."""
        transfer = (
            f"{_LEADER}, rabbit_quorum_queue:transfer_leadership(Queue, {node.name}), Leader."
        )
        wait_until(lambda: node.evaluate(transfer) == node.name, f"{node.name} leads", every=1)


class NodeProxies:
    """One process's proxies to all nodes. A method of ``TcpProxy`` acts on each of them."""

    def __init__(self, ports):
        self._proxies = [TcpProxy("127.0.0.1", port) for port in ports]
        self.port = tuple(proxy.port for proxy in self._proxies)

    def __getattr__(self, method):
        def call_each(*arguments):
            for proxy in self._proxies:
                getattr(proxy, method)(*arguments)

        return call_each
