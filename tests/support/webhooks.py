"""A server on loopback that receives webhooks, and the settings and event types to send them."""

from __future__ import annotations

import json
import threading
import time
from collections import Counter
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from django.db import transaction

from django_outbox import enqueue
from django_outbox.event_types import event_type
from django_outbox.event_types.registry import forget_event_type
from django_outbox.relay.loop import Relay
from django_outbox.relay.process import Stop
from django_outbox.webhooks import TENANT, webhook_event
from django_outbox.webhooks.outgoing.declarations import forget_webhook_event
from django_outbox.webhooks.outgoing.health_events import TOPICS
from django_outbox.webhooks.outgoing.sender import Sender
from tests.support.threads import PATIENCE, Worker

OUTBOX = {
    "PUBLISHERS": {"default": {"BACKEND": "django_outbox.webhooks.WebhookPublisher"}},
    "POLL_INTERVAL": (0.01, 0.05),
}
LOOPBACK = {"ALLOW_HTTP": True, "ALLOWED_NETWORKS": ["127.0.0.1/32"]}

_PERSONAL = {"type": "string", "x-gdpr-sensitive": True}
_PLAIN = {"type": "object", "properties": {"account": {}, "n": {}}}
_WITH_PERSON = {
    "type": "object",
    "properties": {
        "account": {},
        "email": _PERSONAL,
        "phones": {"type": "array", "items": _PERSONAL},
        "people": {
            "type": "array",
            "items": {"type": "object", "properties": {"name": _PERSONAL, "role": {}}},
        },
    },
}


@contextmanager
def event_types(*, with_tenant=False):
    """Register ``order.placed``, ``order.paid`` and ``person.added`` as webhooks, and ``order.audited`` as none."""
    declared = {
        "order.placed": (_PLAIN, "/account"),
        "order.paid": (_PLAIN, "/account"),
        "person.added": (_WITH_PERSON, "/account"),
        "order.audited": (_PLAIN, None),
        **({"plan.changed": (_PLAIN, TENANT)} if with_tenant else {}),
    }
    for topic, (schema, owner) in declared.items():
        definition = event_type(topic)(type("Event", (), {"schema": schema}))
        if owner:
            webhook_event(owner=owner)(definition)
    try:
        yield
    finally:
        for topic in (*declared, *TOPICS.values()):
            forget_event_type(topic, 1)
            forget_webhook_event(topic, 1)


def place(account="a", n=1, topic="order.placed", **options):
    with transaction.atomic():
        return enqueue(topic, {"account": account, "n": n}, **options).message_id


def send():
    """Relay and send everything that is due, and return the number of requests."""
    Relay().drain()
    with closing(Stop()) as stop:
        return Sender().run_due(stop)


@contextmanager
def senders(count=1):
    """Run senders in threads, each with its own lease and connection, as separate processes would have."""
    with closing(Stop()) as stop:
        workers = [Worker(Sender().run, stop) for _ in range(count)]
        try:
            yield
        finally:
            stop.set()
            for worker in workers:
                worker.result()


@dataclass
class Request:
    path: str
    headers: dict[str, str]
    body: bytes
    at: float

    @property
    def data(self):
        return json.loads(self.body)["data"]


class Receiver(ThreadingHTTPServer):
    """Records requests. ``answers`` maps a path to a status, to (status, headers, body), or to a function.

    A function gets the request and the socket's file. It returns an answer, or None if it has written its own.
    """

    request_queue_size = 256
    daemon_threads = False

    def __init__(self, tls=None):
        super().__init__(("127.0.0.1", 0), _Handler)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.scheme = "https" if tls else "http"
        self.requests, self.answers = [], {}
        self.connections = 0
        self.released = threading.Event()
        self.at_once, self.most_at_once = Counter(), Counter()
        self.lock = threading.Lock()
        threading.Thread(target=self.serve_forever, args=[0.01], daemon=True).start()

    def url(self, path="/", host="127.0.0.1"):
        return f"{self.scheme}://{host}:{self.server_port}{path}"

    def at(self, path):
        return [each for each in self.requests if each.path == path]

    def hang(self, request, out):
        """An answer that comes only once ``released`` is set."""
        self.released.wait(PATIENCE)
        return 200

    def close(self):
        self.released.set()
        self.shutdown()
        self.server_close()

    def handle_error(self, request, address):
        pass  # Senders hang up on purpose.


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def setup(self):
        super().setup()
        self.server.connections += 1

    def do_POST(self):
        server, path = self.server, self.path
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        headers = {name.lower(): value for name, value in self.headers.items()}
        request = Request(path, headers, body, time.monotonic())
        with server.lock:
            server.requests.append(request)
            server.at_once[path] += 1
            server.most_at_once[path] = max(server.most_at_once[path], server.at_once[path])
        answer = server.answers.get(path, 200)
        if callable(answer):
            function, answer = answer, None
            with suppress(OSError):
                answer = function(request, self.wfile)
        with server.lock:
            server.at_once[path] -= 1
        if answer is None:
            self.close_connection = True
            return
        status, headers, body = (answer, {}, b"") if isinstance(answer, int) else answer
        self.send_response(status)
        for name, value in {"Content-Length": str(len(body)), **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_CONNECT = do_POST

    def log_message(self, *args):
        pass
