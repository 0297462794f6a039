"""The page's recipe in two real workers, against an HTTP server with a quota, a ban and an outage."""

import json
import os
import re
import signal
import sys
import threading
import time
from contextlib import ExitStack, contextmanager, suppress
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from django.db import connection, transaction

from django_outbox import enqueue
from django_outbox.deliveries.destinations import DATABASE_PUBLISHER
from django_outbox.models import Delivery
from tests.support import forks
from tests.support.databases import on_postgresql
from tests.support.redis_server import redis_server
from tests.support.small_project import SmallProject
from tests.support.threads import wait_until
from tests.testapp.models import LedgerEntry

__all__ = ["redis_server"]

PAGE = (Path(__file__).parents[2] / "docs/howto/call-other-systems.md").read_text()
RECIPE, REFUND = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
#: The requests that the server allows in any second. The page's rate would take over a minute.
QUOTA = 20
#: A request that arrives in some second has either started in it, or held one of the recipe's three
#: places when it began. So no delay can make this rate exceed the quota, as the reference says.
RATE = QUOTA - 3
EVENTS = 300
#: The totals of the orders at which something happens.
KILLS, BANS, HANGS, UNPAYABLE = 60, 150, 1001, 2000
#: The shop's models write to the ledger of the test's database, so that the test can read them.
MODELS = """
from types import SimpleNamespace as Object
from tests.support.grace import shorten_grace
from tests.testapp.models import LedgerEntry

shorten_grace()

def order(pk):
    return Object(update=lambda status, **_: LedgerEntry.objects.get_or_create(account=status, amount=pk))

def refund_payment(payment, key):
    LedgerEntry.objects.create(account="refunded", amount=payment)

Order = Object(objects=Object(filter=order))
"""
APP = """
import os
from celery import Celery
from django_outbox.contrib.celery import add_periodic_tasks

app = Celery("shop", broker=os.environ["BROKER"])
app.autodiscover_tasks()
add_periodic_tasks(app)
"""


def as_functions(code):
    """Return the page's tasks in the spelling for a project without Celery."""
    task = r'@shared_task\(\s*base=ConsumerTask,\s*(name="\w+"),\s*topics=\[(.+?)\]'
    functions = re.sub(task, r"@consumer(\2, \1", code)
    return f"from django_outbox.consumers import consumer\n{functions}"


class PaymentService(ThreadingHTTPServer):
    """It accepts a repeated key, so that a second payment shows."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Request)
        self.lock, self.charges, self.statuses, self.accepted = threading.Lock(), [], [], []
        self.banned_until, self.is_down, self.workers = 0, False, []

    def answer(self, key, total):
        now = time.time()
        if total == BANS and not self.banned_until:
            self.banned_until = int(now) + 3
        if now < self.banned_until:
            return 429, formatdate(self.banned_until, usegmt=True)
        if sum(each > now - 1 for each in self.accepted) >= QUOTA:
            return 429, "1"
        self.accepted.append(now)
        if self.is_down:
            return 503, ""
        if total and total != UNPAYABLE:
            self.charges.append((key, total))
        self.is_down = total == HANGS
        return (200 if key in dict(self.charges) else 404), ""


class Request(BaseHTTPRequestHandler):
    def do_GET(self):
        service, key = self.server, self.path.rpartition("/")[2]
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        total = json.loads(body)["total"] if body else None
        with service.lock:
            status, retry_after = service.answer(key, total)
            service.statuses.append(status)
        if status == 200 and total in (KILLS, HANGS):
            if total == KILLS:
                kill(service.workers[int(self.path.split("/")[1])])
            self.rfile.read()  # The payment is made, and the client goes away without an answer.
            return
        with suppress(ConnectionError):
            self.send_response(status)
            self.send_header("Retry-After", retry_after)
            self.end_headers()
            self.wfile.write(json.dumps({"id": dict(service.charges).get(key)}).encode())

    do_PUT = do_GET

    def log_message(self, *arguments):
        """Keep the test's output clean."""


def kill(worker):
    with suppress(ProcessLookupError):
        os.killpg(worker.pid, signal.SIGKILL)


@contextmanager
def process(project, line, url):
    command, env = [sys.executable, "-m", *line.split()], {**project.env, "PSP": url}
    with forks.Popen(command, cwd=project.directory, env=env, start_new_session=True) as it:
        try:
            yield it
        finally:
            kill(it)


@pytest.fixture(params=["outbox_consume", "celery"])
def service(request, database, tmp_path):
    """The payment service, and two workers that run the page's code with shorter times."""
    project, is_celery = SmallProject(tmp_path, "sqlite://"), request.param == "celery"
    project.env |= {"C_FORCE_ROOT": "1", "no_proxy": "127.0.0.1"}
    code = RECIPE.replace('"5/s"', f'"{RATE}/s"').replace("timeout=10", "timeout=3")
    code = code.replace("look_up=find_payment", "look_up=find_payment, lease=timedelta(seconds=5)")
    outbox = {"PUBLISHERS": {"default": {"BACKEND": DATABASE_PUBLISHER}}}
    line = "django outbox_consume --relay --concurrency 2 --skip-checks"
    if is_celery:
        project.env["BROKER"] = request.getfixturevalue("redis_server").url
        outbox = {"CELERY": {"APP": "shop.app:app"}}
        line = (
            "celery -A shop.app worker -B -s beat{0} -n w{0} -c 2 --without-mingle --without-gossip"
        )
    outbox |= {"LEASE": 10, "CONFIRM_TIMEOUT": 4, "CONSUMERS": {"MAX_ATTEMPTS": 3}}
    keys = ("ENGINE", "NAME", "USER", "PASSWORD", "HOST", "PORT")
    project.write(
        "settings.py",
        f"from tests.settings import *\nOUTBOX = {outbox!r}\nINSTALLED_APPS = [*INSTALLED_APPS, 'shop']\n"
        f"DATABASES = { ({'default': {key: connection.settings_dict[key] for key in keys}})!r}\n"
        "import os\nPSP_URL = os.environ['PSP']",
    )
    code = f"from datetime import timedelta\n{code}\n{REFUND}"
    files = {"tasks": code} if is_celery else {"consumers": as_functions(code)}
    for name, text in (files | {"models": MODELS, "refunds": MODELS, "app": APP}).items():
        project.write(f"shop/{name}.py", text)
    with PaymentService() as server, ExitStack() as stack:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        stack.callback(server.shutdown)
        for n in range(2):
            url = f"http://127.0.0.1:{server.server_port}/{n}"
            server.workers.append(stack.enter_context(process(project, line.format(n), url)))
        yield server


def ledger(account):
    return sorted(LedgerEntry.objects.filter(account=account).values_list("amount", flat=True))


def until(condition, what):
    wait_until(condition, what, every=0.3, patience=120)


@transaction.atomic
def order(*totals):
    return [enqueue("order.placed", {"id": total, "total": total}) for total in totals]


@pytest.mark.full
@pytest.mark.thorough
@pytest.mark.timeout(500)
@on_postgresql
def test_the_recipe_pays_once_despite_a_quota_a_ban_a_kill_a_timeout_and_an_outage(service):
    totals = list(range(1, EVENTS + 1))
    first, *_ = order(*totals)
    until(lambda: Delivery.objects.done().count() == EVENTS, "all orders are paid")
    refused, requests = service.statuses.count(429), len(service.statuses)
    print(f"Refused: {refused} of {requests}. Seconds: {time.time() - service.accepted[0]:.1f}")
    assert 1 <= refused <= 0.05 * requests
    assert [each.poll() for each in service.workers].count(None) == 1

    later = range(HANGS, HANGS + 10)
    order(*later)
    until(lambda: service.statuses.count(503) > 3, "a probe has failed")
    service.is_down = False
    until(lambda: Delivery.objects.done().count() == EVENTS + 10, "the consumer has continued")
    assert {each.attempts for each in Delivery.objects.order_by("id")[EVENTS:]} == {1}

    [unpaid] = order(UNPAYABLE)
    until(lambda: ledger("check_payment") == [UNPAYABLE], "the reaction has run")
    with transaction.atomic():
        for each in (first, unpaid):
            enqueue("order.cancelled", {"placed_id": str(each.message_id)})
    refunds = Delivery.objects.filter(destination__name="refunds")
    until(lambda: refunds.done().count() == 2, "the refunds have run")
    assert ledger("paid") == sorted(total for _, total in service.charges) == [*totals, *later]
    assert ledger("refunded") == [1]
