"""Dead-letter queues for consumer tasks on Redis, which has none of its own.

If ``DEAD_LETTERS_IN`` is ``"table"``, a worker appends a message to the Redis list ``QUEUE.dead``
before it rejects the message. From there it is moved to the table like a dead letter of any other
broker, so the database may be down when the message is rejected.

The worker does this by wrapping the message's ``reject()``, because every kind of failure ends
there.
"""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial
from typing import Any, Final
from uuid import uuid4

from celery import current_app
from kombu.utils import json as kombu_json

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.connecting import connection_with_timeout
from django_outbox.brokers.celery.events.format import from_task_message
from django_outbox.brokers.celery.events.publisher import address_of, configured_publishers
from django_outbox.conf import outbox_settings
from django_outbox.exceptions import DeadLettersUnavailable
from django_outbox.foundation.logs import class_name
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.transports.dead_letters import (
    DeadLetter,
    Decision,
    Keep,
    RawLetter,
    SendBack,
    TakenLetter,
    Visit,
    letter_of,
    text_of,
)
from django_outbox.transports.headers import POISON, STILL_TO_WAIT, dead_letter_headers

logger = get_logger("django_outbox.consumers.celery")

_SUFFIX: Final = ".dead"
#: The number of dead letters that are read from Redis and stored at once.
_STEP: Final = 50
#: The timeout in seconds for each answer.
_TIMEOUT: Final = 5.0
#: The message properties that a requeued message keeps.
_PROPERTIES: Final = ("correlation_id", "reply_to", "delivery_mode", "message_id")
#: The headers that describe earlier deliveries. kombu has already decompressed the body.
_DROPPED_HEADERS: Final = frozenset({POISON, STILL_TO_WAIT, "redelivered", "compression"})


def is_on_redis(app: Any) -> bool:
    """Return whether the app's broker is Redis. This does not connect."""
    return bool(app.connection_for_read().transport.driver_type == "redis")


def keeps_dead_letters(app: Any) -> bool:
    """Return whether the app's workers keep rejected messages in lists on Redis."""
    return outbox_settings().consumers.dead_letters_in == "table" and is_on_redis(app)


def dead_letter_queue_of(queue: str) -> str:
    """Return the name of the Redis list that receives the dead letters of this queue."""
    return queue + _SUFFIX


# In the worker's main process.


class KeptWhenRejected:
    """Replaces ``reject()`` of a received message, and does what a dead-letter exchange would do.

    A message is dropped only by that method, whether the task, a hook of the task or Celery itself
    gives up on it.
    """

    def __init__(self, app: Any, message: Any) -> None:
        self.reason, self.cause = "the worker rejected the message", ""
        self._app, self._message, self._reject = app, message, message.reject
        # The worker changes both when it hides an unknown task's arguments from the log.
        self._headers, self._body = dict(message.headers), message.body

    def __call__(self, requeue: bool = False) -> None:
        if not requeue and not self._message.acknowledged:
            try:
                self._append()
            except Exception as error:
                logger.error(
                    "Message %r could not be dead-lettered, because Redis raised %s. It will be"
                    " redelivered after visibility_timeout.",
                    self._headers.get("id"),
                    class_name(error),
                    extra={"event": "dead_letter_not_kept", "error": class_name(error)},
                )
                return
        self._reject(requeue=requeue)

    def _append(self) -> None:
        __traceback_hide__ = True
        message, queue = self._message, queue_of_delivery(self._app, self._message.delivery_info)
        body = self._body.encode() if isinstance(self._body, str) else self._body or b""
        entry = {
            "id": uuid4().hex,  # Two dead letters are never equal, even within one second.
            "app": self._app.main,
            "headers": {k: v for k, v in self._headers.items() if k not in _DROPPED_HEADERS},
            "added": dead_letter_headers(self.reason, queue, self.cause),
            "properties": {k: v for k, v in message.properties.items() if k in _PROPERTIES},
            "priority": message.properties.get("priority"),
            "content_type": message.content_type,
            "content_encoding": message.content_encoding,
            "body": b64encode(body).decode(),
        }
        client, prefix = compat.redis_client(message.channel)
        client.rpush(prefix + dead_letter_queue_of(queue), kombu_json.dumps(entry))


def explain_rejection(message: Any, reason: str, cause: str) -> None:
    """Set the reason and the ``Cause`` that are kept if the worker rejects this message."""
    if hasattr(message.reject, "reason"):  # It has been replaced, on Redis or on RabbitMQ.
        message.reject.reason, message.reject.cause = reason, cause


def queue_of_delivery(app: Any, delivery: Mapping[str, Any]) -> str:
    """Return the name of the worker's queue that a message came from, which kombu does not report."""
    exchange, key = delivery.get("exchange"), delivery.get("routing_key")
    if not exchange:
        return str(key)

    def likeness(queue: Any) -> tuple[bool, ...]:
        return max(
            (getattr(each.exchange, "name", "") == exchange, each.routing_key == key)
            for each in (queue, *queue.bindings)
        )

    return str(
        max(list((app.amqp.queues.consume_from or app.amqp.queues).values()), key=likeness).name
    )


# Moving and requeueing.


class RedisDeadLetters:
    """The ``DeadLetterStore`` and ``MovableStore`` for the dead letters of tasks on Redis.

    :param apps: The Celery apps on Redis. The lists are read from the broker of the first one.
    """

    def __init__(self, apps: Sequence[Any]) -> None:
        self._apps = apps
        self._connections: dict[Any, Any] = {}

    def queues(self, names: Sequence[str] = ()) -> tuple[str, ...]:
        """Return the dead-letter queues of the named queues."""
        return tuple(map(dead_letter_queue_of, names))

    def count(self, queues: Sequence[str]) -> dict[str, int | None]:
        """Return the number of dead letters that are still on Redis, or None if it is down."""
        try:
            client, prefix = compat.redis_client(self._channel(self._apps[0]))
            return {queue: client.llen(prefix + queue) for queue in queues}
        except Exception:  # The worker reports the outage.
            self.close()
            return dict.fromkeys(queues)

    def visit(
        self, queue: str, decide: Callable[[DeadLetter], Decision], most: int | None = None
    ) -> Visit:
        """Refuse, because operators work with these dead letters in the table."""
        raise DeadLettersUnavailable(f"{queue!r} can be read after a worker has moved it.")

    def move(self, queue: str, keep: Keep, is_stopped: Callable[[], bool]) -> Visit:
        """Store the oldest dead letters with ``keep``, and only then remove them from Redis."""
        __traceback_hide__ = True
        client, prefix = compat.redis_client(self._channel(self._apps[0]))
        key = prefix + queue
        visit = Visit(total=client.llen(key))
        while visit.seen < visit.total and not is_stopped():
            left = visit.refused.total()  # They remain at the start of the list.
            # Reading through kombu would remove an entry before its row is committed.
            entries = client.lrange(key, left, left + _STEP - 1)
            if not entries:
                break
            visit.seen += len(entries)
            taken = {entry: each for entry in entries if (each := self._taken(entry))}
            if foreign := sum(entry not in taken for entry in entries):
                visit.refused["not written by a consumer task's worker"] += foreign
            for entry, refusal in zip(taken, keep(list(taken.values())), strict=True):
                if refusal:
                    visit.refused[refusal] += 1
                else:
                    visit.moved += client.lrem(key, 1, entry)
        return visit

    def restore(self, raw: RawLetter) -> DeadLetter:
        """Rebuild a ``DeadLetter`` from its data in the database."""
        envelope, body = _parts(raw)
        headers = {**envelope["headers"], **envelope["added"]}
        decode = partial(from_task_message, headers, body, text_of(headers.get("task")))
        return letter_of(headers, body, decode)

    @contextmanager
    def returning(self, queue: str) -> Iterator[SendBack]:
        """Yield a function that requeues stored dead letters of the dead-letter queue ``queue``."""
        if not self._apps:
            raise DeadLettersUnavailable(
                f"Cannot requeue from {queue!r}, because this process has no Celery app on Redis."
                " Import the app in the project's __init__.py."
            )
        with closing(self):
            yield partial(self._send, queue.removesuffix(_SUFFIX))

    def close(self) -> None:
        """Close the connections to Redis."""
        while self._connections:
            with suppress(Exception):
                self._connections.popitem()[1].release()

    def _taken(self, entry: bytes) -> TakenLetter | None:
        """Convert an entry of the list. Return None if another program has written it."""
        __traceback_hide__ = True
        try:
            envelope = json.loads(entry)
            body = b64decode(envelope.pop("body"))
            raw = [("envelope", json.dumps(envelope).encode()), ("body", body)]
            return TakenLetter(self.restore(raw), raw, envelope["id"].encode(), may_recur=False)
        except ValueError, KeyError, TypeError, AttributeError:
            return None

    def _send(self, queue: str, letters: Sequence[RawLetter], visit: Visit) -> Sequence[int]:
        __traceback_hide__ = True
        for position, raw in enumerate(letters):
            envelope, body = _parts(raw)
            app = next((each for each in self._apps if each.main == envelope["app"]), self._apps[0])
            try:
                channel = self._channel(app)
                message = channel.prepare_message(
                    body,
                    headers={**envelope["headers"], "retries": 0, "eta": None, "expires": None},
                    properties=envelope["properties"],
                    priority=envelope["priority"],
                    content_type=envelope["content_type"],
                    content_encoding=envelope["content_encoding"],
                )
                channel.basic_publish(message, exchange="", routing_key=queue)
            except Exception as error:  # Its text may contain the URL or the message.
                visit.interruption = f"Celery's broker raised {class_name(error)}"
                return range(position)
        return range(len(letters))

    def _channel(self, app: Any) -> Any:
        if app not in self._connections:
            self._connections[app] = connection_with_timeout(app, _TIMEOUT)
        return self._connections[app].default_channel


def _parts(raw: RawLetter) -> tuple[dict[str, Any], bytes]:
    envelope, body = (value or b"" for _, value in raw)
    return kombu_json.loads(envelope), body


# Outside workers.


def configured_store(*, needs_queue: bool) -> tuple[RedisDeadLetters, list[str]]:
    """Return the store for this project's Celery apps on Redis, and its known dead-letter queues.

    These belong to the queues to which a ``CeleryPublisher`` sends events. If there are none and
    ``needs_queue`` is true, the default queue is used.
    """
    apps, queues = [], set[str]()
    for _, options, app in configured_publishers():
        with suppress(Exception):  # The project's routers can raise anything.
            if app and is_on_redis(app):
                routes = [address_of(options, app, task, "") for task in options.tasks.values()]
                apps.append(app)
                queues.update(each.name for route in routes for each in route.declare)
    if current_app.conf.broker_read_url and is_on_redis(current_app):
        apps.insert(0, current_app)
    if apps and needs_queue and not queues:
        queues.add(apps[0].conf.task_default_queue)
    return RedisDeadLetters(apps), sorted(map(dead_letter_queue_of, queues))
