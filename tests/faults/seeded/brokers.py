"""The brokers that a schedule can use, with the faults that it can cause in them."""

import time
from contextlib import ExitStack, suppress
from functools import partial

import kombu

from tests.support.ports import listens
from tests.support.rabbitmq import Node
from tests.support.redis_server import RedisServer
from tests.support.threads import wait_until

_CELERY_QUEUES = ("celery", "mail")


def duplicate_messages(url, seconds):
    """Compete with the workers for Celery's messages, and return how many were duplicated.

    Each message is put back twice at once, so that two processes race for it. A third copy follows at the
    end, when its call has usually finished or was replaced by a retry.
    """
    senders = {}

    def put_back(queue, message):
        kept = ("priority", "correlation_id", "reply_to")
        send = partial(
            producer.publish,
            message.body,
            routing_key=queue,
            headers=message.headers,
            content_type=message.content_type,
            content_encoding=message.content_encoding,
            **{name: value for name, value in message.properties.items() if name in kept},
        )
        send()
        key = message.headers.get("id"), message.body
        if key in senders:
            time.sleep(0.02)  # While the workers are busy, the copies keep coming back.
        else:
            senders[key] = send
            send()
        message.ack()

    # On the same connection, publishing would also receive messages.
    with kombu.Connection(url) as connection, kombu.Connection(url) as sending:
        producer = sending.Producer()
        consuming = ExitStack()
        for name in _CELERY_QUEUES:
            queue = kombu.Queue(name, kombu.Exchange(name), name)
            consuming.enter_context(
                connection.Consumer([queue], on_message=partial(put_back, name))
            )
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            with suppress(TimeoutError):
                connection.drain_events(timeout=0.2)
        consuming.close()
        for send in senders.values():
            send()
    return len(senders)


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
            for name in _CELERY_QUEUES:
                connection.default_channel.queue_declare(name, durable=True, auto_delete=False)
                connection.default_channel.queue_purge(name)

    def delete_queues(self):
        """Delete Celery's queues."""
        for name in _CELERY_QUEUES:
            self.broker.channel.queue_delete(name)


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

    delete_queues = purge

    def refuse_writes(self, seconds):
        self._server.refuse("full")
        time.sleep(seconds)
        self._server.accept()
