"""An endpoint as a sender uses it, with its URL and secrets decrypted."""

from __future__ import annotations

from dataclasses import dataclass, field
from math import inf

from django.db.models import QuerySet

from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.encryption.masking import opened_values
from django_outbox.webhooks.outgoing.models import Endpoint
from django_outbox.webhooks.signing import key_of, signed_headers


@dataclass(frozen=True, slots=True)
class Target:
    """A snapshot of a webhook endpoint's settings, with its URL and signing keys decrypted."""

    id: int
    revision: int
    state: str
    ordered: bool
    max_concurrency: int
    rate_limit: float | None
    personal_fields: list[str]
    failures: int
    is_failing: bool
    last_cause: str
    url: str = field(repr=False)
    keys: list[tuple[bytes, float]] = field(repr=False)
    """Each signing key, with the Unix time until which it is used."""

    headers: dict[str, str] = field(default_factory=dict, repr=False)
    """The endpoint's own headers."""

    def headers_for(self, webhook_id: str, now: float, body: bytes) -> dict[str, str]:
        """Return the endpoint's own headers and the Standard Webhooks headers of a request.

        It is signed with each key that is in use at the Unix time ``now``.
        """
        __traceback_hide__ = True
        keys = [key for key, until in self.keys if until > now]
        return self.headers | signed_headers(keys, webhook_id, int(now), body)


def read_targets(endpoints: QuerySet[Endpoint]) -> tuple[list[Target], dict[int, Exception]]:
    """Load and decrypt the endpoints for sending.

    Return a ``Target`` for each readable endpoint, and a dict with the error of each unreadable one
    by id.
    """
    try:
        return _read(endpoints), {}
    except EncryptionError, ValueError:
        pass  # One unreadable row must not stop the other endpoints.
    targets, errors = [], dict[int, Exception]()
    for endpoint_id in endpoints.values_list("pk", flat=True):
        try:
            targets += _read(endpoints.filter(pk=endpoint_id))
        except (EncryptionError, ValueError) as error:
            errors[endpoint_id] = error
    return targets, errors


def _read(endpoints: QuerySet[Endpoint]) -> list[Target]:
    __traceback_hide__ = True
    rows = endpoints.values(
        *("pk", "revision", "state", "ordered", "max_concurrency", "rate_limit"),
        *(
            "personal_fields",
            "failures",
            "is_failing",
            "last_cause",
        ),
        *Endpoint.ENCRYPTED,
    )
    targets = []
    with opened_values():
        for row in map(dict, rows):
            secrets = [(row.pop("secret"), inf), *row.pop("old_secrets")]
            keys = [(key_of(secret), until) for secret, until in secrets]
            headers = row.pop("secret_headers") or {}
            targets.append(Target(id=row.pop("pk"), keys=keys, headers=headers, **row))
    return targets
