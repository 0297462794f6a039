"""Key management services on the loopback interface, with dummy credentials.

Vault is the real server, and AWS is moto's. Google's and Azure's clients talk to the stubs here,
which show only that the requests have the documented shape. Every client is given an endpoint and
credentials, so none of them looks for a metadata service.
"""

from __future__ import annotations

import json
import os
import shutil
import ssl
import subprocess
import sys
import threading
import time
from base64 import b64decode, b64encode, urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit
from uuid import uuid4

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256

from django_outbox.encryption.kms.google import crc32c
from tests.support.certificates import Authority
from tests.support.ports import free_port, listens
from tests.support.services import do_without
from tests.support.threads import wait_until

KMS = "django_outbox.encryption.kms"
VAULT_TOKEN = "only-for-tests"


@dataclass
class Service:
    """A running service. ``options(port)`` is an entry of the setting ``KMS`` for that port."""

    port: int
    options: Callable[[int], dict[str, Any]]
    #: Creates a key and returns its name.
    create: Callable[[], str]
    rotate: Callable[[str], object]
    #: Makes the service refuse to decrypt what the key has encrypted so far.
    revoke: Callable[[str], object]
    #: For a stub: functions that see the path and the answer of each request, and may change it.
    #: The answer's key ``http_status`` replaces its status.
    observers: list[Callable[[str, Any], object]] = field(default_factory=list)


@contextmanager
def _running(command: list[str], port: int, folder: Path) -> Iterator[None]:
    # Without an address, a library in Vault would start a D-Bus daemon.
    env = {"HOME": str(folder), "PATH": os.environ["PATH"], "DBUS_SESSION_BUS_ADDRESS": os.devnull}
    quiet = subprocess.DEVNULL
    with subprocess.Popen(command, env=env, stdout=quiet, stderr=quiet) as process:
        try:
            wait_until(partial(listens, port), f"{command[0]} is up")
            yield
        finally:
            process.kill()


@contextmanager
def vault(folder: Path) -> Iterator[Service]:
    import hvac

    program = shutil.which("vault") or do_without("there is no vault on the PATH")
    port = free_port()
    dev = ["-dev", "-dev-no-store-token", f"-dev-root-token-id={VAULT_TOKEN}"]
    with _running([program, "server", *dev, f"-dev-listen-address=127.0.0.1:{port}"], port, folder):
        client = hvac.Client(f"http://127.0.0.1:{port}", token=VAULT_TOKEN)
        transit = client.secrets.transit

        def is_ready() -> bool:
            try:
                return "secret/" in client.sys.list_mounted_secrets_engines()
            except hvac.exceptions.VaultError:
                return False

        def create() -> str:
            transit.create_key(name := uuid4().hex)
            return name

        def revoke(name: str) -> None:
            latest = transit.rotate_key(name)["data"]["latest_version"]
            transit.update_key_configuration(name, min_decryption_version=latest)

        def options(port: int) -> dict[str, Any]:
            url = f"http://127.0.0.1:{port}"
            return {"BACKEND": f"{KMS}.VaultTransit", "URL": url, "TOKEN": VAULT_TOKEN}

        wait_until(is_ready, "Vault is unsealed")
        client.sys.enable_secrets_engine("transit")
        yield Service(port, options, create, transit.rotate_key, revoke)
        client.adapter.close()


@contextmanager
def aws(folder: Path) -> Iterator[Service]:
    from boto3.session import Session

    def arguments(port: int) -> dict[str, Any]:
        return {
            "endpoint_url": f"http://127.0.0.1:{port}",
            "region_name": "eu-west-1",
            "aws_access_key_id": "dummy",
            "aws_secret_access_key": "dummy",
        }

    def options(port: int) -> dict[str, Any]:
        return {"BACKEND": f"{KMS}.AwsKms", **{k.upper(): v for k, v in arguments(port).items()}}

    port = free_port()
    command = [sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", str(port)]
    with _running(command, port, folder):
        client = Session().client("kms", **arguments(port))
        ids: dict[str, str] = {}

        def create() -> str:
            alias = f"alias/{uuid4().hex}"
            ids[alias] = client.create_key()["KeyMetadata"]["KeyId"]
            client.create_alias(AliasName=alias, TargetKeyId=ids[alias])
            return alias

        def rotate(alias: str) -> None:
            client.delete_alias(AliasName=alias)
            new = client.create_key()["KeyMetadata"]["KeyId"]
            client.create_alias(AliasName=alias, TargetKeyId=new)

        yield Service(port, options, create, rotate, lambda a: client.disable_key(KeyId=ids[a]))
        client.close()


@contextmanager
def _stub(answer: Callable[..., tuple[int, Any]], observers: Any, tls: Any = None) -> Iterator[int]:
    """Serve ``answer(path, headers, body)`` as JSON, and yield the port."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            status, content = answer(
                urlsplit(self.path).path, self.headers, json.loads(body or "{}")
            )
            for observe in observers:
                observe(urlsplit(self.path).path, content)
            status = content.pop("http_status", status)
            self.send_response(status)
            if status == 401:
                here = f"https://{self.headers['Host']}"
                challenge = f'Bearer authorization="{here}/tenant", resource="{here}"'
                self.send_header("WWW-Authenticate", challenge)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(content).encode())

        do_GET = do_POST

        def log_message(self, *args: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
        yield server.server_port
        server.shutdown()


@contextmanager
def failing_aws(status: int, code: str, observers: Any) -> Iterator[int]:
    """Answer every request with this error of AWS, and yield the port."""
    with _stub(lambda *request: (status, {"__type": code}), observers) as port:
        yield port


@contextmanager
def google(folder: Path) -> Iterator[Service]:
    from google.auth.credentials import AnonymousCredentials

    versions: dict[str, list[AESGCM]] = {}

    def answer(path: str, headers: Any, body: Any) -> tuple[int, Any]:
        name, _, verb = path.removeprefix("/v1/").rpartition(":")
        if not versions.get(name):
            return 404, {"error": {"code": 404, "message": "No key.", "status": "NOT_FOUND"}}
        sent = "plaintext" if verb == "encrypt" else "ciphertext"
        if body.get(f"{sent}Crc32c") != str(crc32c(b64decode(body[sent]))):
            return 400, {"error": {"code": 400, "message": "Sum.", "status": "INVALID_ARGUMENT"}}
        if verb == "encrypt":
            nonce, number = os.urandom(12), len(versions[name])
            data = versions[name][-1].encrypt(nonce, b64decode(body["plaintext"]), None)
            return 200, {
                "name": f"{name}/cryptoKeyVersions/{number}",
                "verifiedPlaintextCrc32c": True,
                **with_checksum("ciphertext", bytes([number]) + nonce + data),
            }
        data = b64decode(body["ciphertext"])
        try:
            plaintext = versions[name][data[0] - 1].decrypt(data[1:13], data[13:], None)
        except InvalidTag:
            return 400, {"error": {"code": 400, "message": "Bad.", "status": "INVALID_ARGUMENT"}}
        return 200, with_checksum("plaintext", plaintext)

    def with_checksum(name: str, data: bytes) -> dict[str, str]:
        return {name: b64encode(data).decode(), f"{name}Crc32c": str(crc32c(data))}

    def rotate(name: str) -> str:
        versions.setdefault(name, []).append(AESGCM(os.urandom(32)))
        return name

    def options(port: int) -> dict[str, Any]:
        return {
            "BACKEND": f"{KMS}.GoogleCloudKms",
            "CREDENTIALS": AnonymousCredentials(),
            "CLIENT_OPTIONS": {"api_endpoint": f"http://127.0.0.1:{port}"},
        }

    keys = "projects/shop/locations/europe/keyRings/shop/cryptoKeys"
    with _stub(answer, observers := []) as port:
        yield Service(
            port, options, lambda: rotate(f"{keys}/{uuid4().hex}"), rotate, versions.pop, observers
        )


class _AzureCredential:
    def get_token(self, *scopes: str, **options: Any) -> Any:
        from azure.core.credentials import AccessToken

        return AccessToken("dummy", int(time.time()) + 3600)


def _base64url(data: bytes) -> str:
    return urlsafe_b64encode(data).decode().rstrip("=")


@contextmanager
def azure(folder: Path) -> Iterator[Service]:
    versions: dict[str, dict[str, rsa.RSAPrivateKey]] = {}
    oaep = padding.OAEP(padding.MGF1(SHA256()), SHA256(), None)

    def answer(path: str, headers: Any, body: Any) -> tuple[int, Any]:
        if headers["Authorization"] != "Bearer dummy":
            return 401, {"error": {"code": "Unauthorized"}}
        _, _, name, version, verb, *_ = f"{path}//".split("/")
        if name not in versions:
            return 404, {"error": {"code": "KeyNotFound", "message": "No key."}}
        version = version or [*versions[name]][-1]
        key, kid = versions[name][version], f"https://{headers['Host']}/keys/{name}/{version}"
        if not verb:
            modulus = _base64url(key.public_key().public_numbers().n.to_bytes(256))
            operations = ["wrapKey", "unwrapKey"]
            jwk = {"kid": kid, "kty": "RSA", "key_ops": operations, "n": modulus, "e": "AQAB"}
            return 200, {"key": jwk, "attributes": {"enabled": True}}
        assert body["alg"] == "RSA-OAEP-256"
        convert = {"wrapkey": key.public_key().encrypt, "unwrapkey": key.decrypt}[verb]
        value = convert(urlsafe_b64decode(body["value"] + "=="), oaep)
        return 200, {"kid": kid, "value": _base64url(value)}

    def rotate(name: str) -> str:
        versions.setdefault(name, {})[uuid4().hex] = rsa.generate_private_key(65537, 2048)
        return name

    def options(port: int) -> dict[str, Any]:
        return {
            "BACKEND": f"{KMS}.AzureKeyVault",
            "VAULT_URL": f"https://127.0.0.1:{port}",
            "CREDENTIAL": _AzureCredential(),
            "CONNECTION_VERIFY": str(authority.path),
            "VERIFY_CHALLENGE_RESOURCE": False,
        }

    authority = Authority(folder)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*authority.issue("vault", "127.0.0.1"))
    with _stub(answer, observers := [], tls) as port:
        yield Service(port, options, lambda: rotate(uuid4().hex), rotate, versions.pop, observers)
