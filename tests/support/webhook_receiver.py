"""A server on loopback that receives webhooks. It does not need Django."""

from __future__ import annotations

import json
import threading
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from tests.support.threads import PATIENCE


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
