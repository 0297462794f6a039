"""``manage.py outbox_demo``: see ``billing/demo.py``."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core.management.base import BaseCommand
from django.test import override_settings

from example_project.billing import demo

NEXT = """
   Log in        {run} createsuperuser
                 {run} runserver
                 If the server is already running, restart it, so that it gets the new key.
   Requeue       The books are open again. Select the message of step 7, and requeue it at
                 http://127.0.0.1:8000/admin/django_outbox/outboxmessage/?state=dead
                 Then run the relay, and find the invoice and then its payment under "Entries":
                 {run} outbox_relay --once
   RabbitMQ      example_project/README.md runs billing and the ledger as two services.
   PostgreSQL    put DATABASE_URL=postgres://user:password@127.0.0.1:5432/name into .env, then
                 {postgresql}
"""


class Command(BaseCommand):
    help = "Show the life of a message, a duplicate, a failure and a key rotation."

    def handle(self, *args: Any, **options: Any) -> None:
        # Step by step: the commit only commits, and the relay has something to do.
        outbox = {**settings.OUTBOX, "PUBLISH_ON_COMMIT": False}
        # The demo needs no broker, so it uses the default publisher.
        if publishers := {k: v for k, v in outbox.pop("PUBLISHERS", {}).items() if k != "default"}:
            outbox["PUBLISHERS"] = publishers
        with override_settings(OUTBOX=outbox):
            self.show()

    def show(self) -> None:
        self.title("1. Migrate")
        demo.migrate(self.say)
        self.title("2. Commit an invoice and its event in one transaction")
        enqueued = demo.commit(self.say)
        self.title("3. Issue another one, and roll back")
        demo.roll_back(self.say)
        self.title("4. Run the relay: claim, publish, handle")
        sent = demo.relay(self.say)
        self.title("5. Let the message arrive a second time")
        for message in sent:
            if message.id == enqueued.message_id:
                demo.duplicate(self.say, message)
        self.title("6. Read what was written, without the keys and with them")
        demo.sealed(self.say, enqueued)
        self.title("7. Let a message fail, and see that the next one waits")
        dead = demo.fail(self.say)
        self.title("8. Rotate the key, and run outbox_reencrypt")
        demo.rotate(self.say, dead)
        self.title("What to try next")
        self.stdout.write(NEXT.strip("\n").format(**_words()))

    def title(self, text: str) -> None:
        self.stdout.write(f"\n{self.style.MIGRATE_HEADING(text)}")

    def say(self, what: str, told: str) -> None:
        self.stdout.write(f"   {self.style.SUCCESS(f'{what:<18}')} {told}")


def _words() -> dict[str, str]:
    """How this command was started, so that the next ones can be started the same way."""
    if os.environ.get("UV"):
        run = "uv run --no-dev manage.py"
        # Not "uv pip install", which would put it into whatever environment is active.
        postgresql = "uv run --no-dev --extra postgresql manage.py outbox_demo"
    else:
        python = os.path.relpath(sys.executable)
        run = f"{python} {Path(sys.argv[0]).name}"
        install = f"{python} -m pip install 'psycopg[binary]'"
        postgresql = f"{install}\n                 {run} outbox_demo"
    return {"run": run, "postgresql": postgresql}
