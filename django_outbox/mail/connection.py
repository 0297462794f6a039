"""An open connection of the real mail backend, which is used for several mails in a row."""

from __future__ import annotations

import smtplib
from collections.abc import Callable
from contextlib import suppress
from time import monotonic
from typing import Any, Final

from django.core.mail import EmailMessage
from django.core.mail.backends.base import BaseEmailBackend
from django.core.mail.backends.smtp import EmailBackend as SmtpBackend

from django_outbox.mail.failures import Answer

#: Seconds to wait for an SMTP server if the project sets no timeout. Django's default is forever.
DEFAULT_TIMEOUT: Final = 60
#: A connection is replaced after this many seconds or mails. Servers limit both.
_MAX_AGE = 30.0
_MAX_MAILS = 50


class Connection:
    """An open connection of a Django mail backend, through which several mails can be sent.

    The constructor opens the connection, and raises the backend's exception if that fails.
    """

    def __init__(self, backend: BaseEmailBackend) -> None:
        self._backend = backend
        self._expires = monotonic() + _MAX_AGE
        self._mails = 0
        self._refused: dict[str, Answer] = {}
        if vars(backend).get("fail_silently"):
            backend.fail_silently = False
        if isinstance(backend, SmtpBackend):
            backend.timeout = backend.timeout or DEFAULT_TIMEOUT
        try:
            backend.open()
        except Exception:
            self.close()
            raise
        client = getattr(backend, "connection", None)
        self._smtp = client if isinstance(client, smtplib.SMTP) else None
        if self._smtp is not None:
            self._record_refusals(self._smtp)

    @property
    def speaks_smtp(self) -> bool:
        """Whether the backend uses ``smtplib``."""
        return self._smtp is not None

    def is_reusable(self) -> bool:
        """Return whether this connection can be used for another mail.

        It cannot if it is too old, has sent too many mails, or the SMTP server no longer answers.
        """
        if monotonic() > self._expires or self._mails >= _MAX_MAILS:
            return False
        try:
            return self._smtp is None or self._smtp.noop()[0] == 250
        except OSError:
            return False

    def send(self, mail: EmailMessage) -> dict[str, Answer] | None:
        """Send a mail, and return the SMTP server's answer for each recipient that it refused.

        The dict is empty if all recipients were accepted, or if the backend does not use SMTP.
        Return None if the backend reports that it has sent nothing. The backend's exceptions are
        not caught, such as the one for a mail whose recipients were all refused.
        """
        __traceback_hide__ = True
        self._mails += 1
        self._refused = {}
        return None if self._backend.send_messages([mail]) == 0 else self._refused

    def close(self) -> None:
        """Close the backend. Errors are ignored, because they do not affect mail that was accepted."""
        with suppress(Exception):
            self._backend.close()

    def _record_refusals(self, client: Any) -> None:
        """Keep the result of ``sendmail()``, which names the refused recipients. Django discards it.

        Sending one mail for each recipient would need no wrapper, but would transfer every
        attachment repeatedly.
        """
        sendmail: Callable[..., dict[str, Answer]] = client.sendmail

        def recording(*args: Any, **kwargs: Any) -> dict[str, Answer]:
            __traceback_hide__ = True
            refused: dict[str, Answer] = sendmail(*args, **kwargs)
            self._refused = refused
            return refused

        client.sendmail = recording
