"""The brokers that a schedule can use, with the faults that it can cause in them."""

import kombu

from tests.support.ports import listens
from tests.support.rabbitmq import Node
from tests.support.redis_server import RedisServer
from tests.support.threads import wait_until


class RabbitMQ(Node):
    def url(self, port):
        return f"amqp://guest:guest@127.0.0.1:{port}/%2F"

    def crash(self):
        self.kill()
        # Otherwise start() takes the ports of the dying process for those of the new one.
        wait_until(lambda: not listens(self.port), "the node has ended")
        self.start()

    def purge(self):
        """Delete the messages in Celery's queues."""
        with kombu.Connection(self.url(self.port)) as connection:
            for name in ("celery", "mail"):
                connection.default_channel.queue_declare(name, durable=True, auto_delete=False)
                connection.default_channel.queue_purge(name)


class Redis:
    """A Redis server that keeps nothing on disk."""

    def __init__(self, base):
        self._base, self._server, self.port = base, None, None

    def url(self, port):
        return f"redis://127.0.0.1:{port}/0"

    def start(self):
        self._server = RedisServer(self._base, self.port)
        self.port = self._server.port

    def kill(self):
        if self._server:
            self._server.stop()

    def crash(self):
        self.kill()
        self.start()

    restart = crash

    def purge(self):
        self._server.client.flushall()
