"""A real SMTP server on loopback, whose answers a test chooses."""

import asyncio
import email
import email.policy
import threading
from dataclasses import dataclass

import django
from aiosmtpd.controller import Controller

from tests.support.ports import free_port

OUTBOX_BACKEND = "django_outbox.mail.EmailBackend"
HAS_MAILERS = django.VERSION >= (6, 1)


@dataclass
class Received:
    sender: str
    recipients: list
    raw: bytes

    @property
    def message(self):
        return email.message_from_bytes(self.raw, policy=email.policy.default)


class SmtpServer:
    def __init__(self):
        self.port = free_port()
        self.accepted = []
        self.offered = []
        """Every mail that reached DATA, whatever the answer was."""
        self.connections = 0
        self.sender_answer = self.data_answer = None
        self.recipient_answers = {}
        self.may_answer = threading.Event()
        self.may_answer.set()
        self._controller = None

    def start(self, **options):
        self._controller = Controller(
            self,
            hostname="127.0.0.1",
            port=self.port,
            ready_timeout=30,
            data_size_limit=None,
            **options,
        )
        self._controller.start()

    def stop(self):
        self.may_answer.set()
        if self._controller is not None:
            self._controller.stop()
            self._controller = None

    async def handle_EHLO(self, server, session, envelope, hostname, responses):
        self.connections += 1
        session.host_name = hostname
        return responses

    async def handle_MAIL(self, server, session, envelope, address, options):
        if not self.sender_answer:
            envelope.mail_from = address
        return self.sender_answer or "250 OK"

    async def handle_RCPT(self, server, session, envelope, address, options):
        if answer := self.recipient_answers.get(address):
            return f"{answer} <{address}> is refused"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, server, session, envelope):
        received = Received(envelope.mail_from, list(envelope.rcpt_tos), envelope.content)
        self.offered.append(received)
        await asyncio.to_thread(self.may_answer.wait)
        if not self.data_answer:
            self.accepted.append(received)
        return self.data_answer or "250 OK"

    @property
    def settings(self):
        """The settings of a project that sends through the outbox to this server."""
        if not HAS_MAILERS:
            return self.legacy_settings
        return {
            "MAILERS": {
                "default": {"BACKEND": OUTBOX_BACKEND, "OPTIONS": {"using": "smtp"}},
                "smtp": {"OPTIONS": {"host": "127.0.0.1", "port": self.port}},
            }
        }

    @property
    def legacy_settings(self):
        return {"EMAIL_BACKEND": OUTBOX_BACKEND, "EMAIL_HOST": "127.0.0.1", "EMAIL_PORT": self.port}
