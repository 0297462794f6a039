"""The examples of the page about testing, run in a project of their own."""

from __future__ import annotations

import pytest

from tests.support.pages import Reader, section

SETTINGS = """
SECRET_KEY = "x"
INSTALLED_APPS = ["django_outbox", "django_outbox.encryption", "ledger"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "real.sqlite3"}}
OUTBOX = {"CELERY": {"APP": "shop.celery:app", "RECEIVE_FROM": ["in"]}}
"""
CELERY = """
from celery import Celery

app = Celery("shop", broker="memory://")
app.autodiscover_tasks()
"""
EVENTS = """
from django_outbox.event_types import event_type


@event_type("invoice.issued")
class InvoiceIssued:
    schema = {
        "type": "object",
        "properties": {
            "number": {"type": "string"},
            "email": {"type": "string", "x-gdpr-sensitive": True},
        },
        "required": ["number"],
    }
"""
#: What the page says in words: an event with a personal field, enqueued as the other team would.
TEST_OF_THE_KEYS = """
from django_outbox import enqueue

def test_the_customer_is_notified_once(outbox, mailoutbox):
    enqueue("invoice.issued", {"number": "2026-17", "email": "ada@example.com"})
    outbox.drain(twice=True)
    assert [mail.to for mail in mailoutbox] == [["ada@example.com"]]
"""


@pytest.mark.thorough
def test_the_example_tests_pass_with_the_keys_of_the_page(tmp_path):
    (tmp_path / "manage.py").touch()  # by which pytest-django finds the project
    for package in ("shop", "ledger"):
        (tmp_path / package).mkdir()
        (tmp_path / package / "__init__.py").touch()
    (tmp_path / "shop/settings.py").write_text(SETTINGS)
    (tmp_path / "shop/celery.py").write_text(CELERY)
    (tmp_path / "ledger/events.py").write_text(EVENTS)
    (tmp_path / "ledger/test_keys.py").write_text(TEST_OF_THE_KEYS)
    headings = (
        "Test settings with keys",
        "Test one consumer",
        "Test events from another service",
        "Test delayed work",
    )
    text = "\n".join(section("testing.md", heading) for heading in headings)
    reader = Reader(tmp_path)
    reader.do(text)
    assert "4 passed" in reader.run(["pytest", "ledger"])
    assert not (tmp_path / "real.sqlite3").exists()
