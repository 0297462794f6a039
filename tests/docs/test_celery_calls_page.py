"""The recipe on the page about calling Celery tasks, in a project of its own."""

import re

import pytest

from tests.support.pages import DOCS, set_up
from tests.support.small_project import SETTINGS, small_project

PAGE = (DOCS / "howto/celery-calls.md").read_text("utf-8")
FILES = dict(re.findall(r"```python\n# ([^\n]+)\n(.*?)```", PAGE, re.DOTALL))
CALL = """
from django.db import transaction
from project import celery_app

with transaction.atomic():
    celery_app.send_task("confirm", ["rolled back"])
    transaction.set_rollback(True)
with transaction.atomic():
    celery_app.send_task("confirm", ["committed"])
    transaction.on_commit(lambda: celery_app.send_task("confirm", ["from a callback"]))
"""
TAKE = """
from project import celery_app

queue = celery_app.connection().SimpleQueue("celery")
sent = sorted(queue.get().payload[0][0] for _ in range(queue.qsize()))
assert sent == {!r}, sent
"""


@pytest.mark.thorough
def test_only_the_relay_sends_calls_and_only_committed_ones(tmp_path):
    with small_project(tmp_path, "sqlite") as project:
        broker = 'CELERY_BROKER_URL = "memory://"\nimport project\n'
        settings = SETTINGS + set_up()
        project.write("settings.py", settings + broker)
        for name in ("project/celery.py", "project/__init__.py"):
            project.write(name, FILES[name])
        project.run(
            *("$ migrate", CALL, TAKE.format([])),
            *("$ outbox_relay --once", TAKE.format(["committed", "from a callback"])),
        )
