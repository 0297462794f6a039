"""The Django e-mail backend that writes mail to the outbox instead of sending it.

The service's request is not built to validate a mail, because every process would need the
credentials.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from typing import Any, ClassVar
from uuid import UUID

from django.apps import apps
from django.conf import settings
from django.core.mail import EmailMessage
from django.core.mail.backends.base import BaseEmailBackend
from django.db import Error as DatabaseError

from django_outbox.conf import outbox_settings
from django_outbox.databases import Database
from django_outbox.databases.guarding import refuse_other_thread
from django_outbox.encryption.conf import keyring_if_configured
from django_outbox.exceptions import ImproperlyConfiguredOutbox, MessageTooLarge
from django_outbox.foundation.logs import class_name
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.mail.content import Content, content_size, to_content
from django_outbox.mail.mailers import real_backend, real_backend_class, topic_of
from django_outbox.mail.options import UnstorableOption
from django_outbox.mail.recipients import stored_form, tags_to_store
from django_outbox.messages.routing import Kind
from django_outbox.parts import DEFAULT_MAILER
from django_outbox.producer.packed import write_document
from django_outbox.producer.placement import database_to_write

logger = get_logger("django_outbox.mail")


class EmailBackend(BaseEmailBackend):
    """An e-mail backend that stores each mail in the outbox, in the current transaction.

    A relay sends the mail after the commit. Outside a transaction, the mail commits by itself. Mail
    from ``mail_admins()``, which includes Django's error reports, is sent immediately instead.

    :param fail_silently: If true, ``send_messages()`` drops the mails that it should store, and
        logs a warning, if one of them cannot be stored or if a database error occurs outside a
        transaction. A database error inside a transaction is still raised. Errors in sending mail
        from ``mail_admins()`` are ignored.
    :param using: In ``MAILERS``, the alias of the mailer that really sends the mail.
    :raises ImproperlyConfiguredOutbox: If options other than ``timeout`` are given, such as a
        password. The relay would not know them.
    """

    stores_in_outbox: ClassVar[bool] = True

    def __init__(
        self, fail_silently: bool = False, *, using: str | None = None, **options: Any
    ) -> None:
        __traceback_hide__ = True
        # Django 6.1 and later pass these two.
        own = {
            name: options.pop(name)
            for name in ("alias", "_ignore_unknown_kwargs")
            if name in options
        }
        options.pop("timeout", None)  # It changes neither the mail nor its way.
        if given := sorted(name for name, value in options.items() if value is not None):
            raise ImproperlyConfiguredOutbox(
                f"The outbox's e-mail backend does not accept {', '.join(given)}, because a relay sends"
                " the mail later. Configure the real backend instead, or use it directly."
            )
        super().__init__(**own)
        self.fail_silently = fail_silently
        self.using = using
        self._mailer: str = own.get("alias") or DEFAULT_MAILER

    def send_messages(self, email_messages: Sequence[EmailMessage]) -> int:
        """Store the messages in the outbox, all or none, and return how many were stored or sent.

        Mail from ``mail_admins()`` is sent immediately instead, and mail without recipients is
        skipped.

        :raises MessageTooLarge: If a message to be stored exceeds ``OUTBOX["MAIL"]["MAX_BYTES"]``,
            unless ``fail_silently`` is set.
        :raises UnstorableOption: If the real backend reads an attribute of a message that cannot be
            stored, unless ``fail_silently`` is set.
        :raises ValueError: If a header or an address contains a line break.
        """
        __traceback_hide__ = True
        urgent: list[EmailMessage] = []
        others: list[EmailMessage] = []
        for message in email_messages or ():
            if not message.recipients():
                continue
            if _is_for_admins(message):
                urgent.append(message)
            else:
                others.append(message)
        count = 0
        if urgent:
            count += self._send_now(urgent)
        if others:
            count += self._store(others)
        return count

    def _send_now(self, messages: list[EmailMessage]) -> int:
        __traceback_hide__ = True
        try:
            return real_backend(self._mailer).send_messages(messages) or 0
        except Exception:
            if not self.fail_silently:
                raise
            return 0  # Logging the error could cause another mail to the admins.

    def _store(self, messages: list[EmailMessage]) -> int:
        __traceback_hide__ = True
        config = outbox_settings()
        topic = topic_of(self._mailer)
        route = config.routes.route_for(topic)
        if route is None or route.kind is not Kind.MAIL:
            raise ImproperlyConfiguredOutbox(
                "No relay would send this mail, because neither EMAIL_BACKEND nor MAILERS names"
                " 'django_outbox.mail.EmailBackend'. Name it there, or set OUTBOX['MAIL'] to a dict."
            )
        backend = real_backend_class(self._mailer)
        database = database_to_write()
        refuse_other_thread(database)
        is_joining = database.is_in_transaction
        try:
            for message in messages:
                if (size := content_size(message)) > config.mail.max_bytes:
                    setting = "OUTBOX['MAIL']['MAX_BYTES']"
                    raise MessageTooLarge(topic, size, config.mail.max_bytes, setting=setting)
            with database.savepoint() if is_joining else database.atomic():
                for message in messages:
                    content = to_content(message, backend)
                    store_mail(database, self._mailer, content, content["recipients"])
        except (MessageTooLarge, UnstorableOption, DatabaseError) as error:
            if not self.fail_silently or (is_joining and isinstance(error, DatabaseError)):
                raise
            logger.warning(
                "An e-mail was dropped, because storing it raised %s and fail_silently is set. It is not"
                " retried. Remove fail_silently, so that the caller gets the error.",
                class_name(error),
                extra={"event": "mail_dropped", "topic": topic},
            )
            return 0
        return len(messages)


def store_mail(
    database: Database,
    mailer: str,
    content: Content,
    findable_by: Sequence[str],
    delay: timedelta = timedelta(0),
) -> UUID:
    """Write one mail to the outbox in the open transaction, to be sent after ``delay``, and return its id.

    ``mailer`` is the alias in ``MAILERS``, or ``"default"``. The mail is encrypted if
    ``django_outbox.encryption`` is installed and has a keyring. ``findable_by`` are the addresses that
    get a blind index tag.
    """
    __traceback_hide__ = True
    ring = keyring_if_configured() if apps.is_installed("django_outbox.encryption") else None
    index_tag, headers = stored_form(tags_to_store(findable_by, database.alias))
    return write_document(
        database,
        Kind.MAIL,
        topic_of(mailer),
        content,
        ring=ring,
        public={"mailer": mailer},
        delay=delay,
        index_tag=index_tag,
        own_headers=headers,
    )


def _is_for_admins(message: EmailMessage) -> bool:
    """Return whether the message has the sender, recipients and subject that ``mail_admins()`` gives it.

    Recognising error reports in this way means that a project need not change ``LOGGING``.
    """
    __traceback_hide__ = True
    admins = [each[1] if isinstance(each, list | tuple) else each for each in settings.ADMINS]
    return (
        message.recipients() == admins
        and message.from_email == settings.SERVER_EMAIL
        and str(message.subject).startswith(str(settings.EMAIL_SUBJECT_PREFIX))
    )
