"""The recipe for an outage, in real workers and with an HTTP server that goes away."""

import json
import os
import re
import signal
import subprocess
import sys
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from django.db import connection, transaction

from django_outbox import enqueue
from django_outbox.deliveries.destinations import DATABASE_PUBLISHER
from django_outbox.models import Delivery, Outage
from tests.support.databases import on_postgresql
from tests.support.ports import free_port
from tests.support.redis_server import redis_server
from tests.support.small_project import SmallProject
from tests.support.threads import wait_until
from tests.testapp.models import LedgerEntry

__all__ = ["redis_server"]

PAGE = (Path(__file__).parents[2] / "docs/howto/call-other-systems.md").read_text()
FIRST, RECIPE, AS_TASK = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
#: The shop's models write to the ledger of the test's database, so that the test can read them.
MODELS = """
from types import SimpleNamespace as Object
from tests.testapp.models import LedgerEntry

def write(account, amount):
    LedgerEntry.objects.create(account=account, amount=amount)

Payment = Object(objects=Object(get_or_create=lambda reference: write("paid", reference)))
Order = Object(objects=Object(filter=lambda pk: Object(update=lambda status: write(status, pk))))
"""
CLIENT = """
import os
from types import SimpleNamespace as Object
import requests
from django_outbox.exceptions import RejectMessage

session = requests.Session()
session.trust_env = False

def ask(method, key, total=0):
    found = session.request(method, f"{os.environ['PSP']}/{key}/{total}", timeout=60).json()
    return found and Object(id=found)

def pay(total, idempotency_key):
    if total == 98:
        raise RejectMessage("the currency is unknown")
    return ask("POST", idempotency_key, total)

psp = Object(pay=pay, payments=Object(find=lambda idempotency_key: ask("GET", idempotency_key)))
"""
APP = """
import os
from celery import Celery
from django_outbox.contrib.celery import add_periodic_tasks

app = Celery("shop", broker=os.environ["BROKER"])
app.autodiscover_tasks()
add_periodic_tasks(app)
"""


@contextmanager
def payment_service(port, charges, *, answers):
    """Serve payments. Unless it ``answers``, it makes each payment and then drops the connection."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            _, key, total = self.path.split("/")
            if self.command == "POST":
                charges.append((key, int(total)))
            if answers:
                self.send_response(200)
                self.end_headers()
                self.wfile.write(json.dumps(dict(charges).get(key)).encode())

        do_POST = do_GET

        def log_message(self, *arguments):
            """Keep the test's output clean."""

    with ThreadingHTTPServer(("127.0.0.1", port), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()


@contextmanager
def process(project, line):
    command = [sys.executable, "-m", *line.split()]
    with subprocess.Popen(
        command, cwd=project.directory, env=project.env, start_new_session=True
    ) as it:
        try:
            yield
        finally:
            os.killpg(it.pid, signal.SIGKILL)


def ledger(account):
    return sorted(LedgerEntry.objects.filter(account=account).values_list("amount", flat=True))


@pytest.mark.thorough
@pytest.mark.timeout(400)
@on_postgresql
@pytest.mark.parametrize("workers", ["outbox_consume", "celery"])
def test_the_recipe_outlasts_an_outage_and_reacts_to_a_dead_letter(
    workers, database, tmp_path, request
):
    project, port, charges = SmallProject(tmp_path, "sqlite://"), free_port(), []
    project.env |= {"PSP": f"http://127.0.0.1:{port}", "C_FORCE_ROOT": "1"}
    handler = FIRST[FIRST.index("def pay(") :]
    code = FIRST.partition("@consumer")[0] + RECIPE.partition("def pay(")[0] + handler
    outbox = {"PUBLISHERS": {"default": {"BACKEND": DATABASE_PUBLISHER}}}
    line = "django outbox_consume --relay --processes 2 --skip-checks"
    if workers == "celery":
        project.env["BROKER"] = request.getfixturevalue("redis_server").url
        decorator = AS_TASK.partition("def pay")[0]
        code = re.sub(r"@consumer\(.*?(?=def pay)", decorator, code, flags=re.DOTALL)
        outbox = {"CELERY": {"APP": "shop.app:app"}}
        line = "celery -A shop.app worker -B -c 2 --without-mingle --without-gossip"
    keys = ("ENGINE", "NAME", "USER", "PASSWORD", "HOST", "PORT")
    project.write(
        "settings.py",
        f"from tests.settings import *\nOUTBOX = {outbox!r}\nINSTALLED_APPS = [*INSTALLED_APPS, 'shop']\n"
        f"DATABASES = { ({'default': {key: connection.settings_dict[key] for key in keys}})!r}",
    )
    files = {
        "tasks" if workers == "celery" else "consumers": code,
        "models": MODELS,
        "payments": CLIENT,
    }
    for name, text in (files | {"app": APP}).items():
        project.write(f"shop/{name}.py", text)

    def until(condition, what):
        wait_until(condition, what, every=0.2, patience=120)

    def order(*totals):
        with transaction.atomic():
            for total in totals:
                enqueue("order.placed", {"id": total, "total": total})

    def failures():
        return sum(Outage.objects.values_list("failures", flat=True))

    with process(project, line):
        with payment_service(port, charges, answers=False):
            order(*range(1, 21))
            until(lambda: failures() >= 3, "the consumer waits")
        before = failures()
        until(lambda: failures() > before, "a probe finds no server")
        assert 1 <= len(charges) < 20
        with payment_service(port, charges, answers=True):
            until(lambda: Delivery.objects.done().count() == 20, "the consumer has continued")
            assert set(Delivery.objects.values_list("attempts", flat=True)) == {1}
            order(98)
            until(lambda: Delivery.objects.done().count() == 21, "the reaction has run")
    assert ledger("paid") == sorted(total for _, total in charges) == list(range(1, 21))
    assert ledger("check_payment") == [98]
