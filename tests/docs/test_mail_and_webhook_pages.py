"""The examples of the pages on e-mail and on incoming webhooks run in a project of their own."""

import re
from pathlib import Path

import pytest

from tests.support.pages import CELERY_APP, set_up
from tests.support.small_project import SETTINGS, small_project
from tests.support.smtp import HAS_MAILERS, SmtpServer

HOWTO = Path(__file__).parents[2] / "docs/howto"
PYTEST = """
import pytest
assert pytest.main(["-q", "-p", "no:cacheprovider", "shop/tests.py"]) == 0
"""
PAYMENT = """
from django.db import models

class Payment(models.Model):
    invoice = models.CharField(max_length=50)
    cents = models.IntegerField()
    event = models.CharField(max_length=50)
"""
COURIER = """
OUTBOX_WEBHOOKS["INCOMING"]["courier"] = {"VERIFIER": "shop.verifiers.Courier", "SECRETS": ["s"]}
ROOT_URLCONF, ALLOWED_HOSTS = "urls", ["testserver"]
OUTBOX = {"CELERY": {"APP": "shop.app:app"}}
"""
POST = """
from django.test import Client
from django_outbox.webhooks.incoming.testing import post_webhook

event = {"data": {"object": {"id": "in_1", "amount_paid": 5}}}
assert post_webhook(Client(), "/webhooks/stripe/", "invoice.paid", event, event_id="e").status_code == 200
assert post_webhook(Client(), "/courier/", "", {"id": 1, "status": "lost"}).status_code == 200
assert post_webhook(Client(), "/courier/", "", []).status_code == 400
assert post_webhook(Client(), "/courier/", "", {}, secret="x").status_code == 401
"""
HANDLED = """
import sys
from shop.models import Payment
assert (Payment.objects.get().event, sys.modules["aiohttp"]) == ("e", None)
"""


def read(name):
    """Return the page's files by name, and its commands in a form that ends."""
    page = (HOWTO / name).read_text("utf-8")
    commands = re.findall(r"^python manage.py (.+)$", page, re.MULTILINE)
    steps = [f"$ {line} --once" if "outbox_" in line else f"$ {line}" for line in commands]
    return dict(re.findall(r"```python\n# ([^\n]+)\n(.*?)```", page, re.DOTALL)), steps


@pytest.mark.thorough
def test_the_page_on_mail(tmp_path):
    files, commands = read("send-email.md")
    server = SmtpServer()
    apps = ("django_outbox", "django.contrib.auth", "django.contrib.contenttypes")
    with small_project(tmp_path, "sqlite", *apps) as project:
        for name in ("shop/services.py", "shop/tests.py"):
            project.write(name, files[name])
        host = f"EMAIL_HOST, EMAIL_PORT = '127.0.0.1', {server.port}\n"
        project.write("settings.py", SETTINGS + host + files["settings.py"])
        sign_up = "from shop.services import sign_up; sign_up('{0}', '{0}@example.com')"
        server.start()
        try:
            project.run("$ migrate", sign_up.format("ada"), *commands, PYTEST)
            if HAS_MAILERS:
                mailers = files["settings.py, with MAILERS"].replace(
                    "smtp.example.com", "127.0.0.1"
                )
                project.write(
                    "settings.py",
                    SETTINGS + mailers.replace('"use_tls": True', f'"port": {server.port}'),
                )
                project.run("$ check", sign_up.format("bob"), *commands, PYTEST)
        finally:
            server.stop()
    names = ["ada", "bob"] if HAS_MAILERS else ["ada"]
    assert [each.recipients for each in server.accepted] == [[f"{n}@example.com"] for n in names]


@pytest.mark.full
@pytest.mark.thorough
def test_the_page_on_incoming_webhooks_without_aiohttp(tmp_path, no_forks):
    files, _ = read("receive-webhooks.md")
    with small_project(tmp_path, "sqlite") as project:
        project.env["STRIPE_WEBHOOK_SECRET"] = "whsec_example"
        start = "import sys; sys.modules['aiohttp'] = None\n"
        start += "INSTALLED_APPS = ['django_outbox.encryption', 'shop']\n" + set_up()
        files["settings.py"] = SETTINGS + start + files["settings.py"] + COURIER
        files["urls.py"] += 'urlpatterns.append(path("courier/", webhook_view("courier")))\n'
        for name, text in {**files, "shop/models.py": PAYMENT, "shop/app.py": CELERY_APP}.items():
            project.write(name, text)
        consume = "$ outbox_consume --relay --once --consumers shop.stripe-payments"
        project.run("$ makemigrations shop", "$ migrate", POST, consume, HANDLED, PYTEST)
