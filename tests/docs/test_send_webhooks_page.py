"""The how-to on outgoing webhooks runs, and their reference says what the code does."""

import re
from datetime import timedelta
from pathlib import Path

import pytest

from django_outbox import webhooks
from django_outbox.webhooks.conf import WebhookSettings, webhook_settings
from django_outbox.webhooks.outgoing.policy import ErrorClass
from tests.support.children import python_path
from tests.support.pages import DOCS, Reader, section, set_up
from tests.support.ports import free_port
from tests.support.threads import wait_until

PAGE = "howto/send-webhooks.md"
SOURCE = "".join(path.read_text("utf-8") for path in Path(webhooks.__file__).parent.rglob("*.py"))
SETTINGS = """
SECRET_KEY = "x"
DEBUG = USE_TZ = True
INSTALLED_APPS = ["django_outbox.encryption", "shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
OUTBOX_ENCRYPTION = {"KEYRINGS": {"default": "a:primary:8Yl8zn+4Wk3sQ7YxqJq1sPpF0nM3l0Jv9aB2yS5xTtA="}}
"""
SETTINGS += """DATABASES["default"]["OPTIONS"] = {"transaction_mode": "IMMEDIATE"}"""
MANAGE = "from django.core.management import execute_from_command_line as run; run()"
RECEIVER = """
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        request = {
            "secret": Path("secret.txt").read_text(),
            "body": self.rfile.read(int(self.headers["Content-Length"])),
            "headers": dict(self.headers),
        }
        exec(Path("verify.py").read_text(), request)
        print(request["event"]["type"], request["event"]["data"])
        self.send_response(204)
        self.end_headers()

server = HTTPServer(("127.0.0.1", int(sys.argv[1])), Handler)
print("Listening")
server.serve_forever()
"""
ENQUEUE = """
```pycon
>>> from pathlib import Path
>>> from django.db import transaction
>>> from django_outbox import enqueue, webhooks
>>> from shop.events import OrderShipped
>>> endpoint = webhooks.create_endpoint(owner=7, url="http://127.0.0.1:%d/", topics=["order.*"])
>>> _ = Path("secret.txt").write_text(endpoint.secret)
>>> with transaction.atomic():
...     mine = enqueue(OrderShipped(account_id=7, order_id=1, email="ada@example.com"))
...     other = enqueue(OrderShipped(account_id=8, order_id=2, email="bob@example.com"))
```
```console
$ python manage.py outbox_relay --once
$ python manage.py outbox_webhooks --once
Requests made: 1.
```
```console
$ python manage.py test shop
```
"""
TESTS = """
from django.test import TestCase

from django_outbox import enqueue, webhooks
from django_outbox.testing import OutboxTestMixin
from shop.events import OrderShipped


class WebhookTests(OutboxTestMixin, TestCase):
    def test_only_the_owner_is_told(self):
        mine = webhooks.create_endpoint(owner=7, url="https://example.com/7", topics=["#"])
        webhooks.create_endpoint(owner=8, url="https://example.com/8", topics=["#"])
        enqueue(OrderShipped(account_id=7, order_id=1, email="ada@example.com"))

        self.outbox.drain()

        [request] = self.outbox.webhooks
        self.assertEqual(request.endpoint_id, mine.pk)
        self.assertEqual(request.data, {"account_id": 7, "order_id": 1})
"""


def listed(heading):
    return re.findall(r"^\| `(\w+)` \|", section(PAGE, heading), re.M)


@pytest.mark.thorough
def test_the_how_to(tmp_path):
    for package in ("mysite", "shop"):
        (tmp_path / package).mkdir()
        (tmp_path / package / "__init__.py").touch()
    (tmp_path / "mysite/settings.py").write_text(f"{SETTINGS}\n{set_up()}")
    (tmp_path / "manage.py").write_text(MANAGE)
    env = {"DJANGO_SETTINGS_MODULE": "mysite.settings", "PYTHONPATH": python_path(DOCS.parent)}
    reader = Reader(tmp_path, env)
    blocks = reader.do((DOCS / PAGE).read_text("utf-8"))
    [verify] = [each.text for each in blocks if "standardwebhooks" in each.text]
    for name, code in {
        "verify.py": verify,
        "receiver.py": RECEIVER,
        "shop/tests.py": TESTS,
    }.items():
        (tmp_path / name).write_text(code)
    port = free_port()
    with reader.running(f"python receiver.py {port}") as (_, log):
        wait_until(lambda: "Listening" in log.read_text(), "the receiver listens")
        reader.do(ENQUEUE % port)
        assert "order.shipped {'account_id': 7, 'order_id': 1}\n" in log.read_text()


def test_the_reference_has_every_setting_with_its_default(settings):
    rows = dict(re.findall(r"^\| `(\w+)` \| `([^|]+)` \|", section(PAGE, "Settings"), re.M))
    settings.OUTBOX_WEBHOOKS = {
        key: eval(text, {"timedelta": timedelta}) for key, text in rows.items()
    }
    assert webhook_settings() == WebhookSettings()
    assert {key.lower() for key in rows} >= set(vars(WebhookSettings())) - {"incoming"}


def test_the_reference_has_every_error_problem_gauge_and_function():
    assert listed("The attempt log") == list(ErrorClass)
    assert listed("Problems") == re.findall(r'Diagnosis\(\s*"(\w+)"', SOURCE)
    gauges = re.findall(r'Gauge\(\s*"(\w+)"', SOURCE)
    assert listed("Metrics") == [f"django_outbox_{name}" for name in gauges]
    functions = {name for name in webhooks.__all__ if name.islower()}
    assert functions == set(
        re.findall(r"autofunction:: .*\.(\w+)", section(PAGE, "Python interface"))
    )


def test_the_reference_has_every_check():
    check = r"django_outbox_webhooks\.[EW]\d{3}"
    checks = (DOCS / "reference/checks.md").read_text("utf-8")
    assert set(re.findall(check, checks)) == set(re.findall(check, SOURCE))
