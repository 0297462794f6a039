"""The publisher that reads mail from the outbox and sends it through the project's real backend."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from typing import Any

from django.core.mail.backends.base import BaseEmailBackend
from django.db import Error as DatabaseError

from django_outbox.causes import Cause
from django_outbox.conf import outbox_settings
from django_outbox.consumers.failures import MAIL_BACKEND, report_of, store_failure
from django_outbox.consumers.policy import Failed, Failure
from django_outbox.context import context
from django_outbox.databases import database_for, outbox_alias
from django_outbox.encryption.exceptions import (
    DecryptionFailed,
    EncryptionError,
    KeyDestroyed,
    KeyringError,
)
from django_outbox.exceptions import ImproperlyConfiguredOutbox, MessageTooLarge
from django_outbox.foundation.background.agenda import Track, agenda
from django_outbox.foundation.logs import Traceback, class_name
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.mail.backend import store_mail
from django_outbox.mail.connection import Connection
from django_outbox.mail.content import Content, StoredEmail, addressed_to, for_recipients
from django_outbox.mail.failures import (
    UnexplainedRefusal,
    codes_of,
    is_permanent,
    outage_reason,
    receipt_for,
)
from django_outbox.mail.mailers import real_backend
from django_outbox.mail.recipients import take_tags
from django_outbox.mail.refusals import Refusals
from django_outbox.mail.services import (
    PERMANENT,
    has_recorded_statuses,
    receipt_after_return,
    receipt_for_recipients,
    refused_recipients,
    was_accepted,
)
from django_outbox.messages import Message
from django_outbox.models import OutboxMessage
from django_outbox.parts import DEFAULT_MAILER
from django_outbox.producer.erased_mail import CLEARED, erase_mail, is_marked
from django_outbox.producer.packed import read_document
from django_outbox.publishers.base import InProcessPublisher, Outcome, Receipt
from django_outbox.signals import mail_sent, notify
from django_outbox.tenants import TenantRefused, UnknownTenant, current_tenant, in_tenant_of

logger = get_logger("django_outbox.mail")

#: The connection stays open for this long after a mail, in case another one follows.
_IDLE_SECONDS = 1.0


class MailPublisher(InProcessPublisher):
    """The publisher that sends the e-mail stored in the outbox through the project's real mail
    backend.

    It sends one mail at a time in the relay's own thread, so that the relay extends the lease if a
    mail is slow. You do not configure it: one is added automatically for each mailer.
    """

    option_names = ("MAILER",)

    def __init__(
        self,
        alias: str,
        options: Mapping[str, Any],
        backend_for: Callable[[str], BaseEmailBackend] = real_backend,
    ) -> None:
        super().__init__(alias, options)
        self._mailer: str = options.get("MAILER", DEFAULT_MAILER)
        self._backend_for = backend_for
        self._lock = threading.RLock()
        self._connection: Connection | None = None
        self._connected_for: tuple[str, str | None] | None = None
        """The mailer and the tenant of the connection. A backend may choose its server by the tenant."""
        self._closing = Track("mail", object())
        self._refusals = Refusals()

    def publish(self, messages: Sequence[Message]) -> list[Receipt]:
        """Send each mail, and return its receipt. If the server is down, the remaining mails are
        not tried.
        """
        receipts: list[Receipt] = []
        is_down = False
        with self._lock:
            for message in messages:
                receipt = (
                    Receipt(message.id, Outcome.NOT_SENT) if is_down else self._publish(message)
                )
                is_down |= receipt.outcome is Outcome.BROKER_DOWN
                receipts.append(receipt)
            agenda.cancel(self._closing)
            if self._connection is not None:
                agenda.plan(self.close, _IDLE_SECONDS, track=self._closing)
        return receipts

    def probe(self) -> str:
        """Connect to the mail server and log in. Return why that failed, or "" if it succeeded."""
        try:
            Connection(self._backend_for(self._mailer)).close()
        except ImproperlyConfiguredOutbox as error:
            return str(error)
        except Exception as error:  # A backend can raise anything.
            return outage_reason(error)
        return ""

    def close(self) -> None:
        """Close the connection, unless another thread is still sending through it."""
        if self._lock.acquire(blocking=False):
            try:
                agenda.cancel(self._closing)
                if self._connection is not None:
                    self._connection.close()
                self._connection = None
            finally:
                self._lock.release()

    def _publish(self, message: Message) -> Receipt:
        __traceback_hide__ = True
        try:
            if message.payload == CLEARED:
                reason = "a recipient has been erased, so the mail was cleared. Discard it"
                return Receipt(message.id, Outcome.REJECTED, reason, is_permanent=True)
            with in_tenant_of(message):
                return self._refusals.make_way(message) or self._send(
                    message, read_document(message)
                )
        except (DecryptionFailed, KeyDestroyed) as error:
            return Receipt(message.id, Outcome.REJECTED, str(error), is_permanent=True)
        except (KeyringError, DatabaseError) as error:
            reason = f"reading the mail raised {class_name(error)}"
            return Receipt(message.id, Outcome.POSTPONED, reason, Cause.OUTAGE)
        except TenantRefused as error:
            return Receipt(message.id, Outcome.REJECTED, str(error), error.cause, is_permanent=True)
        except (EncryptionError, UnknownTenant) as error:
            return Receipt(message.id, Outcome.FAILED, str(error))
        except ImproperlyConfiguredOutbox as error:
            return Receipt(message.id, Outcome.REJECTED, str(error), is_unroutable=True)
        except (LookupError, TypeError, ValueError) as error:
            reason = f"the row does not hold a valid e-mail ({class_name(error)})"
            return Receipt(message.id, Outcome.REJECTED, reason, is_permanent=True)

    def _send(self, message: Message, content: Content) -> Receipt:
        __traceback_hide__ = True
        mail = StoredEmail(content)
        mailer = message.payload["mailer"]
        try:
            connection = self._connect(mailer)
        except ImproperlyConfiguredOutbox:
            raise
        except Exception as error:  # A backend can raise anything.
            return Receipt(message.id, Outcome.BROKER_DOWN, outage_reason(error))
        receipt = self._attempt(connection, message, mail, content)
        if receipt.cause is Cause.MAIL_ACCOUNT or isinstance(receipt, UnexplainedRefusal):
            return self._refusals.judge(message, receipt)
        if receipt.outcome is Outcome.CONFIRMED:
            self._refusals.accepted(message)
            service_id = getattr(getattr(mail, "anymail_status", None), "message_id", None)
            notify(mail_sent, message=message, email=mail, service_id=service_id)
        return receipt

    def _attempt(
        self, connection: Connection, message: Message, mail: StoredEmail, content: Content
    ) -> Receipt:
        __traceback_hide__ = True
        try:
            refused = connection.send(mail)
        except Exception as error:
            if was_accepted(mail):  # A retry would repeat the mail.
                if has_recorded_statuses(mail):  # One of Anymail's post_send receivers has failed.
                    logger.error(
                        "The mail %s was sent, but its backend then raised %s.\n%s",
                        message.id,
                        class_name(error),
                        Traceback(error),
                        extra={"event": "signal_receiver_failed", "error": class_name(error)},
                    )
                return _after_answer(message, mail, content, is_sent=True)
            self.close()
            failed = Failed(Failure.RAISED, class_name(error), report=report_of(error))
            store_failure(MAIL_BACKEND, message, failed)
            if (
                connection.speaks_smtp
                and isinstance(error, ValueError)
                and not isinstance(error, OSError)
            ):
                reason = "an address or a header of the mail is invalid"
                return Receipt(
                    message.id, Outcome.REJECTED, reason, Cause.MAIL_REFUSED, is_permanent=True
                )
            return receipt_for(message.id, error)
        if refused:
            permanent = [address for address, answer in refused.items() if is_permanent(answer)]
            temporary = [address for address in refused if address not in permanent]
            copies = for_recipients(content, permanent), for_recipients(content, temporary)
            if failure := _store_for_refused(message, *copies, codes_of(refused.values())):
                return failure
        return _after_answer(message, mail, content, is_sent=refused is not None)

    def _connect(self, mailer: str) -> Connection:
        wanted = (mailer, current_tenant())
        if (
            self._connection is None
            or self._connected_for != wanted
            or not self._connection.is_reusable()
        ):
            self.close()
            self._connection = Connection(self._backend_for(mailer))
            self._connected_for = wanted
        return self._connection


def _after_answer(
    message: Message, mail: StoredEmail, content: Content, *, is_sent: bool
) -> Receipt:
    """Return the receipt for the answer of a service, and store copies for the recipients it refused."""
    __traceback_hide__ = True
    refused = refused_recipients(mail, content["recipients"])
    if refused and refused.keys() >= set(content["recipients"]):
        return receipt_for_recipients(message.id, refused)  # Each copy would lead to another.
    if refused:
        permanent = [address for address, status in refused.items() if status in PERMANENT]
        temporary = [address for address in refused if address not in permanent]
        copies = addressed_to(content, permanent), addressed_to(content, temporary)
        answers = ", ".join(sorted(set(refused.values())))
        if failure := _store_for_refused(message, *copies, answers):
            return failure
    return receipt_after_return(message.id, mail, is_sent=is_sent)


def _store_for_refused(
    message: Message, permanent: Sequence[Content], temporary: Sequence[Content], answers: str
) -> Receipt | None:
    """Store the copies of a partly accepted mail for the refused recipients, and log a warning.

    The other recipients thus get no second mail. Temporarily and permanently refused recipients have
    separate copies, so that only those for the latter are marked as dead if the server answers in
    the same way again. If a database, encryption or size error prevents storing the copies, return
    a receipt that marks the mail itself as dead.
    """
    __traceback_hide__ = True
    database = database_for(outbox_alias())
    rows = OutboxMessage.objects.using(database.alias)
    delayed = ((permanent, timedelta(0)), (temporary, outbox_settings().mail.retry.base))

    def store() -> None:
        with database.transaction():
            for copies, delay in delayed:
                for copy in copies:
                    # A search for them must find the copy, and not a mail that seems to be sent.
                    tagged = take_tags(message.id, copy["recipients"], database.alias)
                    copy_id = store_mail(database, message.payload["mailer"], copy, tagged, delay)
                    if rows.filter(is_marked(), message_id=message.id).exists():
                        erase_mail(rows.filter(message_id=copy_id))

    count = sum(len(copy["recipients"]) for copy in (*permanent, *temporary))
    try:
        with context(correlation_id=message.correlation_id, causation_id=str(message.id)):
            database.retrying(store)
    except (DatabaseError, EncryptionError, MessageTooLarge) as error:
        reason = (
            f"the mail was sent, except to {count} of its recipients ({answers}), and storing a copy"
            f" for them raised {class_name(error)}. A requeue sends it to all recipients"
        )
        return Receipt(message.id, Outcome.REJECTED, reason, Cause.MAIL_REFUSED, is_permanent=True)
    logger.warning(
        "The mail server accepted the mail %s, but refused %d of its recipients (%s). A copy for them"
        " was stored, and is retried or marked as dead.",
        message.id,
        count,
        answers,
        extra={"event": "recipients_refused", "message_id": str(message.id), "count": count},
    )
    return None
