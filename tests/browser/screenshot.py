"""Take the picture of the dashboard that the README shows.

    python -m tests.browser.screenshot

A small shop with a real relay and worker runs for a little over a minute, so that the rates per minute are
complete. Only the history before that minute is made up. It needs Chromium, and no database server.
"""

from __future__ import annotations

import math
import os
import random
import subprocess
import sys
import time
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Event, Thread

import django
from playwright.sync_api import sync_playwright

from tests.support import services
from tests.support.children import python_path

ROOT = Path(__file__).parents[2]
PICTURE = ROOT / "docs" / "images" / "dashboard.png"
ORDERS_PER_MINUTE, SECONDS = 120, 80

SETTINGS = """
from pathlib import Path

from tests.settings import MIDDLEWARE, TEMPLATES

SECRET_KEY = "only-for-this-picture"
ALLOWED_HOSTS = ["localhost"]
TIME_ZONE = "UTC"
contrib = ("admin", "auth", "contenttypes", "messages", "sessions", "staticfiles")
INSTALLED_APPS = [*(f"django.contrib.{name}" for name in contrib), "django_outbox", "shop"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": Path(__file__).with_name("db.sqlite3"),
        "OPTIONS": {"transaction_mode": "IMMEDIATE", "init_command": "PRAGMA journal_mode=WAL"},
    }
}
ROOT_URLCONF = "shop.urls"
STATIC_URL = "/static/"
OUTBOX = {
    "PUBLISHERS": {"default": {"BACKEND": "django_outbox.publishers.database.DatabasePublisher"}}
}
"""
URLS = """
from django.contrib import admin
from django.urls import path

urlpatterns = [path("admin/", admin.site.urls)]
"""
CONSUMERS = """
from django_outbox.consumers import consumer


@consumer("order.placed", name="ledger")
def book(message): ...


@consumer("order.placed", name="search-index")
def index(message): ...


@consumer("order.placed", name="shipping", max_attempts=2, retry=[1])
def ship(message):
    if message.payload["number"] in (31, 64, 97):
        raise KeyError("postcode")
"""


def make_up_history() -> None:
    """Store an hour of steady traffic, with a few minutes in which ``shipping`` was failing."""
    from django_outbox.history.figures import RELAYS, TOTAL, Figures
    from tests.support.history import store, this_minute

    chance, now, backlog = random.Random(1), this_minute(), 0
    for ago in range(62, 0, -1):
        orders = round(ORDERS_PER_MINUTE * (1 + math.sin(ago / 7) / 8) + chance.gauss(0, 5))
        is_failing = 24 < ago <= 33
        shipped = 0 if is_failing else min(orders + backlog, 3 * orders)
        backlog += orders - shipped
        wait = 60 * backlog / ORDERS_PER_MINUTE
        total = Figures(2 * orders + shipped, orders if is_failing else 0, backlog, wait)
        store(now - ago, {TOTAL: total, RELAYS: Figures(orders, 0)})
    orders = round(ORDERS_PER_MINUTE * (time.time() % 60) / 60)  # The current minute so far.
    store(now, {TOTAL: Figures(3 * orders, 0), RELAYS: Figures(orders, 0)})


def place_orders(stop: Event) -> None:
    from django.db import connection, transaction

    from django_outbox import enqueue

    began = time.monotonic()
    for number in count():
        if stop.wait(began + number * 60 / ORDERS_PER_MINUTE - time.monotonic()):
            break
        with transaction.atomic():
            enqueue("order.placed", {"number": number}, aggregate=("order", str(number)))
    connection.close()


def photograph() -> None:
    from django.contrib.auth.models import Permission, User
    from django.test import Client
    from pytest_django.live_server_helper import LiveServer

    from tests.browser.conftest import ARGUMENTS, LIST

    user = User.objects.create_user("operator", is_staff=True)
    user.user_permissions.set(Permission.objects.filter(content_type__app_label="django_outbox"))
    client = Client()
    client.force_login(user)
    server = LiveServer("localhost")
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=services.chromium(), args=ARGUMENTS)
        context = browser.new_context(viewport={"width": 1280, "height": 1600})
        session = client.cookies["sessionid"]
        context.add_cookies([{"name": session.key, "value": session.value, "url": server.url}])
        page = context.new_page()
        page.goto(f"{server.url}{LIST}dashboard/", timeout=120_000)
        # The picture ends below the table of consumers.
        end = page.get_by_role("heading", name="Publishing").bounding_box()
        page.screenshot(path=PICTURE, clip={"x": 0, "y": 0, "width": 1280, "height": end["y"]})
        browser.close()
    server.stop()


def main() -> None:
    from django.core.management import call_command

    with TemporaryDirectory() as name:
        project = Path(name)
        (project / "shop").mkdir()
        files = {"shop_settings": SETTINGS, "shop/urls": URLS, "shop/consumers": CONSUMERS}
        for file, text in files.items():
            (project / f"{file}.py").write_text(text)
        sys.path.insert(0, name)
        os.environ["DJANGO_SETTINGS_MODULE"] = "shop_settings"
        os.environ["PYTHONPATH"] = python_path(project, ROOT)
        django.setup()
        call_command("migrate", verbosity=0)
        make_up_history()
        command = [sys.executable, "-m", "django", "outbox_consume", "--relay"]
        with subprocess.Popen(command, stderr=subprocess.DEVNULL) as worker:
            stop = Event()
            customers = Thread(target=place_orders, args=[stop])
            customers.start()
            try:
                time.sleep(SECONDS)
                photograph()
            finally:
                stop.set()
                customers.join()
                worker.terminate()
    print(f"Wrote {PICTURE.relative_to(ROOT)}.")


if __name__ == "__main__":
    main()
