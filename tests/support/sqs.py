"""Amazon SQS on loopback, as moto imitates it."""

from __future__ import annotations

import subprocess
import sys
from functools import partial
from urllib.request import Request, urlopen

import pytest
from boto3 import Session

from tests.support.ports import free_port, listens
from tests.support.threads import wait_until


class SQS:
    def __init__(self, port):
        self._endpoint = f"http://127.0.0.1:{port}"
        self.url = f"sqs://key:secret@127.0.0.1:{port}"
        self.options = {"is_secure": False, "region": "eu-west-1", "wait_time_seconds": 1}
        self.client = Session("key", "secret", region_name="eu-west-1").client(
            "sqs", endpoint_url=self._endpoint
        )

    def accept_keys(self, are_accepted):
        """moto verifies keys after this many requests, and it has issued none."""
        count, headers = b"inf" if are_accepted else b"0", {"Content-Type": "text/plain"}
        urlopen(Request(f"{self._endpoint}/moto-api/reset-auth", count, headers)).close()

    def length(self, url):
        names = ["ApproximateNumberOfMessages", "ApproximateNumberOfMessagesNotVisible"]
        found = self.client.get_queue_attributes(QueueUrl=url, AttributeNames=names)
        return sum(map(int, found["Attributes"].values()))


@pytest.fixture
def sqs(monkeypatch):
    """A server of this test's own. No client of this test or its children can reach another address."""
    port = free_port()
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{port}")
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    command = [sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", str(port)]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            wait_until(partial(listens, port), "moto is up")
            yield (server := SQS(port))
            server.client.close()
        finally:
            process.kill()
