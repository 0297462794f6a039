"""TLS and SASL in front of the tests' Kafka broker, which takes no certificate and can be given no first user.

The gate ends TLS, asks for the client's certificate, answers the requests of SASL (PLAIN: RFC 4616; SCRAM: RFC 5802)
and then forwards everything.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import os
import ssl
import struct
import threading
from asyncio import StreamReader, StreamWriter
from base64 import b64decode, b64encode
from collections.abc import Generator
from contextlib import closing, suppress
from pathlib import Path

from tests.support.certificates import Authority

USER, PASSWORD = "billing", "open-sesame"
_HANDSHAKE, _VERSIONS, _AUTHENTICATE = 17, 18, 36
_AUTHENTICATION_FAILED = 58

#: Is sent what the client says and yields answers. Returns the last one, or None for a wrong password.
Login = Generator[bytes, bytes, bytes | None]


class Gate:
    """``config`` has the properties of a client that is let in, while ``password`` is not changed."""

    def __init__(self, folder: Path) -> None:
        authority = Authority(folder)
        certificate, key = authority.issue("client")
        self.password = PASSWORD
        self.config = {
            "security.protocol": "SASL_SSL",
            "ssl.ca.location": str(authority.path),
            "ssl.certificate.location": str(certificate),
            "ssl.key.location": str(key),
            "sasl.mechanism": "SCRAM-SHA-512",
            "sasl.username": USER,
            "sasl.password": PASSWORD,
        }
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._tls.load_cert_chain(*authority.issue("broker", "127.0.0.1"))
        self._tls.load_verify_locations(authority.path)
        self._tls.verify_mode = ssl.CERT_REQUIRED
        self._runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)
        self._loop = self._runner.get_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)

    def open_to(self, port: int) -> int:
        """Begin to forward to this port. Returns its own."""
        self._port = port
        self._server = self._runner.run(
            asyncio.start_server(self._serve, "127.0.0.1", 0, ssl=self._tls)
        )
        self._thread.start()
        return self._server.sockets[0].getsockname()[1]

    def close(self) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._server.close()
        self._runner.close()

    async def _serve(self, client: StreamReader, to_client: StreamWriter) -> None:
        with suppress(OSError, EOFError, asyncio.CancelledError):
            broker, to_broker = await asyncio.open_connection("127.0.0.1", self._port)
            answers = asyncio.create_task(_forward(broker, to_client))
            with closing(to_broker):
                if await self._log_in(client, to_client, to_broker):
                    await _forward(client, to_broker)
                else:
                    await client.read()  # until it has heard the refusal, and leaves
            await answers
        to_client.transport.abort()

    async def _log_in(
        self, client: StreamReader, to_client: StreamWriter, to_broker: StreamWriter
    ) -> bool:
        while True:
            request = await client.readexactly(int.from_bytes(await client.readexactly(4)))
            api, version, number, name_length = struct.unpack_from(">hhih", request)
            body = request[10 + name_length :]
            if api == _VERSIONS:
                to_broker.write(_sized(request))
            elif api == _HANDSHAKE:
                login = {b"PLAIN": _plain, b"SCRAM-SHA-512": _scram}[body[2:]](self.password)
                next(login)
                to_client.write(_sized(struct.pack(">ihi", number, 0, 1) + body))
            elif api == _AUTHENTICATE:
                try:
                    answer, is_last = login.send(body[4:]), False
                except StopIteration as end:
                    answer, is_last = end.value, True
                error = _AUTHENTICATION_FAILED if answer is None else 0
                head, lifetime = struct.pack(">ihh", number, error, -1), bytes(8 if version else 0)
                to_client.write(_sized(head + _sized(answer or b"") + lifetime))
                if is_last:
                    return not error
            else:
                raise ConnectionError("a request before the login")


async def _forward(reader: StreamReader, writer: StreamWriter) -> None:
    with suppress(OSError):
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()


def _sized(data: bytes) -> bytes:
    return len(data).to_bytes(4) + data


def _plain(password: str) -> Login:
    said = yield b""
    return b"" if said.decode().split("\0")[1:] == [USER, password] else None


def _scram(password: str) -> Login:
    first = (yield b"").removeprefix(b"n,,")
    user, nonce = first.split(b",")
    salt = os.urandom(16)
    challenge = b"%s-gate,s=%s,i=4096" % (nonce, b64encode(salt))
    final, _, proof = (yield challenge).rpartition(b",p=")
    said = b",".join([first, challenge, final])
    salted = hashlib.pbkdf2_hmac("sha512", password.encode(), salt, 4096)
    key = hmac.digest(salted, b"Client Key", "sha512")
    signature = hmac.digest(hashlib.sha512(key).digest(), said, "sha512")
    expected = bytes(a ^ b for a, b in zip(key, signature, strict=True))
    if (user.decode(), b64decode(proof)) != (f"n={USER}", expected):
        return None
    return b"v=" + b64encode(
        hmac.digest(hmac.digest(salted, b"Server Key", "sha512"), said, "sha512")
    )
