"""Parse ``OUTBOX_WEBHOOKS["INCOMING"]``, which lists the services that send webhooks to this
project.

Each entry is called a sender. This module also defines the route for their webhooks.

Senders are configured in the settings and not in the URLs, because their routes come from the
settings.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, Final
from uuid import UUID

from django.conf import settings
from django.http import HttpRequest
from django.utils.module_loading import import_string

from django_outbox.conf import (
    DATABASE_PUBLISHER,
    Problem,
    SettingsReader,
    WrongValue,
    seconds,
    text,
    valid,
)
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.messages.policies import PublisherConfig
from django_outbox.messages.routing import INCOMING_WEBHOOKS, Kind, Route
from django_outbox.webhooks.conf import duration
from django_outbox.webhooks.incoming.verifiers import Verifier

SETTING: Final = "OUTBOX_WEBHOOKS['INCOMING']"
_NAME: Final = re.compile(r"[A-Za-z0-9_-]{1,50}")
_TOLERANCE: Final = 300.0


@dataclass(frozen=True, slots=True)
class Sender:
    """The settings for one service that sends webhooks: an entry of
    ``OUTBOX_WEBHOOKS["INCOMING"]``.
    """

    name: str
    verifier: Verifier
    max_bytes: int
    remember_for: timedelta
    tolerance: float
    """By how many seconds a signed timestamp may differ from this machine's clock."""
    secrets: tuple[str, ...] = field(repr=False)
    secrets_from: Callable[[HttpRequest], Mapping[Any, Sequence[str]] | None] | None
    base_url: str = ""
    """What precedes the path in the URL that the sender calls, or "" to ask Django for it."""

    def secrets_for(self, request: HttpRequest) -> list[tuple[str, str]]:
        """Return an (account id, secret) pair for each secret that may have signed the request.

        The function ``SECRETS_FROM`` returns secrets by account, for projects that have several
        accounts with one sender. The fixed secrets in ``SECRETS`` come first, with "" as their
        account id.
        """
        __traceback_hide__ = True
        pairs = [("", secret) for secret in self.secrets]
        found = self.secrets_from(request) if self.secrets_from else None
        try:
            for account, secrets in _accounts(found).items():
                pairs += [(str(account), each) for each in _secrets(secrets, self.verifier)]
        except WrongValue as wrong:
            raise ImproperlyConfiguredOutbox(
                f"The result of {SETTING}[{self.name!r}]['SECRETS_FROM'] {wrong.what}"
            ) from None
        return pairs


def configured_senders() -> Mapping[str, Any]:
    """Return ``OUTBOX_WEBHOOKS["INCOMING"]`` unparsed, or an empty dict if it is missing or is no
    dict.
    """
    webhooks = getattr(settings, "OUTBOX_WEBHOOKS", None)
    found = webhooks.get("INCOMING") if isinstance(webhooks, Mapping) else None
    return found if isinstance(found, Mapping) else {}


def sender_named(name: str) -> Sender:
    """Return the parsed entry of ``OUTBOX_WEBHOOKS["INCOMING"]`` that has this name.

    :raises ImproperlyConfiguredOutbox: If the entry is missing or invalid. Other entries are not
        checked.
    """
    return valid(*read_sender(name))


def read_sender(name: str) -> tuple[Sender | None, list[Problem]]:
    """Parse one entry of ``OUTBOX_WEBHOOKS["INCOMING"]``.

    Return the ``Sender``, or None if the entry is invalid, and a (problem, hint) pair for each
    mistake.
    """
    __traceback_hide__ = True
    entries = configured_senders()
    if name not in entries:
        known = ", ".join(map(repr, entries)) or "none"
        return None, [(f"{SETTING} has no sender {name!r}.", f"Its senders: {known}.")]
    reader = SettingsReader(entries, SETTING).section(name, '{"VERIFIER": "…", "SECRETS": ["…"]}')
    if not isinstance(name, str) or not _NAME.fullmatch(name):
        reader.add(
            f"{reader.where} has an invalid name.", "Use up to 50 letters, digits, '-' and '_'."
        )
    example = "For example 'django_outbox.webhooks.incoming.Stripe'."
    verifier = reader.read("VERIFIER", _verifier, None, required=example)
    if verifier is None:
        return None, reader.problems
    required = None if "SECRETS_FROM" in reader.options else "List the sender's signing secrets."
    sender = Sender(
        name,
        verifier,
        max_bytes=reader.read("MAX_BYTES", _bytes, verifier.max_bytes),
        remember_for=reader.read("REMEMBER_FOR", duration, verifier.remember_for),
        tolerance=reader.read("TOLERANCE", seconds, _TOLERANCE),
        secrets=reader.read(
            "SECRETS", lambda value: _secrets(value, verifier), (), required=required
        ),
        secrets_from=reader.read("SECRETS_FROM", _imported, None),
        base_url=reader.read("BASE_URL", _base_url, ""),
    )
    if sender.remember_for.total_seconds() < 2 * sender.tolerance:
        reader.add(
            f"{reader.where}['REMEMBER_FOR'] is shorter than twice its 'TOLERANCE'.",
            "Raise it, or a recorded request could be handled a second time.",
        )
    reader.find_unknown()
    return (None if reader.problems else sender), reader.problems


def incoming_routes() -> dict[Route, PublisherConfig]:
    """Return the route that passes incoming webhooks to consumers through the database transport.

    The result is empty if ``OUTBOX_WEBHOOKS["INCOMING"]`` has no entries.
    """
    if not configured_senders():
        return {}
    route = Route(f"{INCOMING_WEBHOOKS}.#", INCOMING_WEBHOOKS, kind=Kind.INCOMING_WEBHOOK)
    # Senders send many types of events that a project has no use for.
    return {route: PublisherConfig(DATABASE_PUBLISHER, {"WITHOUT_CONSUMER": "confirm"})}


def _imported(value: Any) -> Any:
    try:
        found = value if callable(value) else import_string(text(value))
    except ImportError as error:
        raise WrongValue(f"cannot be imported: {error}") from None
    if not callable(found):
        raise WrongValue("must be the dotted path of a class or function.")
    return found


def _verifier(value: Any) -> Verifier | None:
    found = _imported(value)
    if not isinstance(found, type) or not issubclass(found, Verifier):
        raise WrongValue("must name a subclass of django_outbox.webhooks.incoming.Verifier.")
    try:
        return found()
    except TypeError as error:
        raise WrongValue(f"cannot be instantiated: {error}") from None


def _accounts(value: Any) -> dict[Any, Any]:
    """Validate the result of ``SECRETS_FROM``, which is None or ``{account id: secrets}``.

    Return it as a dict, without the entries whose list of secrets is empty.
    """
    __traceback_hide__ = True
    if value is None:
        return {}
    if not isinstance(value, Mapping) or not all(
        isinstance(each, str | int | UUID) and each != "" for each in value
    ):
        raise WrongValue(
            "must be None or a dict such as {account.pk: [secret]}. Each key is the id of an account:"
            " a string that is not empty, an integer or a UUID."
        )
    return {account: secrets for account, secrets in value.items() if secrets not in ([], ())}


def _secrets(value: Any, verifier: Verifier) -> tuple[str, ...]:
    __traceback_hide__ = True
    if not isinstance(value, list | tuple) or not value:
        raise WrongValue("must be a list of one or more secrets.")
    if not all(isinstance(each, str) and each.strip() for each in value):
        raise WrongValue(
            "has a secret that is empty or is not a string.",
            "Anybody could sign with an empty secret. Check that its environment variable is set.",
        )
    # A secret that was read from a file may have a byte order mark and a line end.
    secrets = tuple(each.removeprefix("\ufeff").strip("\r\n") for each in value)
    try:
        for each in secrets:
            verifier.check_secret(text(each))
    except ValueError as error:
        raise WrongValue(f"has an invalid secret. {error}") from None
    return secrets


def _base_url(value: Any) -> str:
    if not re.fullmatch(r"https?://[^/?#@\s]+(/[^?#\s]*)?", text(value)):
        raise WrongValue(
            "must be a URL without a query or a password, such as 'https://shop.example.com'."
        )
    return str(value).rstrip("/")


def _bytes(value: Any) -> int:
    if isinstance(value, bool) or not isinstance(value, int) or value < 1:
        raise WrongValue("must be a whole number of bytes above 0.")
    return value
