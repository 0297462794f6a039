"""The move that the page "Move from Celery" describes, with a real Celery worker."""

from __future__ import annotations

import os
import re
import subprocess
import sys

import pytest

from tests.support.pages import DOCS, Reader, section, set_up
from tests.support.tasks import PACKAGE

SETTINGS = """
INSTALLED_APPS = []
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
"""
MOVE = """
import django
django.setup()
from celery import Celery
from celery.contrib.testing.worker import start_worker
from django.core.management import call_command

call_command("migrate", verbosity=0)
app = Celery(broker="memory://", backend="cache+memory://")
sent_by_old_code = app.send_task("shop.tasks.send_invoice", [1])

from shop.tasks import send_invoice

with start_worker(app, perform_ping_check=False, shutdown_timeout=60):
    sent_by_old_code.get(timeout=60)
send_invoice.enqueue(2)
call_command("outbox_consume", "--relay", "--once")
"""


@pytest.mark.full
@pytest.mark.thorough
def test_calls_of_old_and_new_code_both_reach_the_new_task(tmp_path):
    (tmp_path / "shop").mkdir()
    text = section("howto/move-from-celery.md", "Move a task")
    Reader(tmp_path).do(text.replace("from django.tasks", f"from {PACKAGE}"))
    guide = (DOCS / "howto/django-tasks.md").read_text("utf-8")
    backend = re.findall(r"```python\n(.*?)```", guide, re.DOTALL)[0]
    (tmp_path / "shop/settings.py").write_text(SETTINGS + set_up() + backend)
    done = subprocess.run(
        [sys.executable, "-c", MOVE],
        cwd=tmp_path,
        env={**os.environ, "DJANGO_SETTINGS_MODULE": "shop.settings"},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    sent = [line[-1] for line in done.stdout.splitlines() if line.startswith("Sending")]
    assert sent == ["1", "2"]
