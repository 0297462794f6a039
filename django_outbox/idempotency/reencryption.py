"""Let ``outbox_keys`` and ``outbox_reencrypt`` process stored responses and outcomes.

Encrypted rows are always counted and re-encrypted. Plaintext rows are encrypted if new ones are.

Every ``migrate`` with encryption inspects these columns, so the rest of the feature is imported only
when a row is read.
"""

from __future__ import annotations

import json
from typing import Any

from django.db.models import Q

from django_outbox.conf import outbox_settings
from django_outbox.encryption.rotation import Source
from django_outbox.models import CallState, ExternalCall, StoredResponse
from django_outbox.operations.personal_data.answer_reencryption import JsonColumnSource
from django_outbox.parts import should_encrypt


class ResponseSource(JsonColumnSource):
    """Lets the key management commands process the responses that ``@idempotent_request`` has
    stored.
    """

    model = StoredResponse
    column = "headers"
    finished = Q(status_code__isnull=False)

    @staticmethod
    def read(row: Any) -> Any:
        """Return the response's headers and body, decrypted if necessary."""
        from django_outbox.idempotency.sealing import response_in

        return response_in(row)

    def is_on(self) -> bool:
        """Return whether stored responses should be encrypted, which ``OUTBOX["SEAL_RESPONSES"]``
        decides.
        """
        return should_encrypt(outbox_settings().seal_responses)

    def encrypted(self, row: Any) -> dict[str, Any]:
        """Encrypt the response with the current key, and return the new values of ``headers`` and
        ``body``.
        """
        from django_outbox.idempotency.sealing import encrypted_response

        return encrypted_response(row.key_digest, *self.read(row))


class OutcomeSource(JsonColumnSource):
    """Lets the key management commands process the results that ``once_outside`` has stored."""

    model = ExternalCall
    column = "outcome"
    finished = Q(state=CallState.SUCCEEDED)

    @staticmethod
    def read(row: Any) -> Any:
        """Return the stored result, decrypted if necessary."""
        from django_outbox.idempotency.calls import outcome_in

        return outcome_in(row)

    def is_on(self) -> bool:
        """Return whether stored outcomes should be encrypted, which ``OUTBOX["SEAL_OUTCOMES"]``
        decides.
        """
        return should_encrypt(outbox_settings().seal_outcomes)

    def encrypted(self, row: Any) -> dict[str, Any]:
        """Encrypt the stored result with the current key, and return the new value of ``outcome``."""
        from django_outbox.idempotency.sealing import outcome_binding

        binding = outcome_binding(row.message_id, row.name)
        return {"outcome": binding.encrypt(json.dumps(self.read(row)))}


def sources() -> dict[str, Source]:
    """Return the columns of this package for key rotation, by name."""
    return {source.name: source for source in (ResponseSource(), OutcomeSource())}
