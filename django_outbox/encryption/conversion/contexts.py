"""Convert values that were encrypted for another context than their field has now.

Only ``outbox_reencrypt`` does this, for the contexts that it is given. Reading never tries them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from django.db.models import Q, Value

from django_outbox.encryption import crypto
from django_outbox.encryption.conf import keyring
from django_outbox.encryption.conversion.samples import Opened, open_any, persons_keys
from django_outbox.encryption.exceptions import EncryptionError, ValueWouldChange
from django_outbox.encryption.fields import EncryptedField
from django_outbox.encryption.keys.fingerprints import verify_for_writing
from django_outbox.encryption.masking import StoredValue
from django_outbox.encryption.rotation import FieldSource, Rewrite, Task


class FormerContextSource(FieldSource):
    """Counts and converts the values of one column that have one of the ``former`` contexts."""

    renews_tags = False

    def __init__(self, field: EncryptedField, former: Sequence[str]) -> None:
        super().__init__(field)
        self._contexts = [field.seal_context, *former]

    def remaining(self, task: Task) -> int:
        """Count the values that still have a former context."""
        return self.count_rewrites(task)

    def selection(self, task: Task) -> tuple[Q, Any]:
        """Select every value, because only decryption reveals its context."""
        return Q(**{f"{self.field.name}__isnull": False}), Value("")

    def rewrites(self, batch: list[Any], task: Task) -> Iterator[Rewrite]:
        """Yield the values of a former context. The ordinary pass reports unreadable values."""
        __traceback_hide__ = True
        batch = [row for row in batch if crypto.is_well_formed(row[1])]
        keys = persons_keys((raw for _, raw, _ in batch), task.using)
        for pk, raw, _ in batch:
            opened = None
            with suppress(EncryptionError):
                opened = open_any(raw, self._contexts, keys)
            if opened and opened.context != self.field.seal_context:
                yield Rewrite(pk, raw, partial(self._converted, opened, task.using))

    def _plaintext(self, raw: str, using: str, wrapped: str | None = None) -> bytes:
        __traceback_hide__ = True
        opened = open_any(raw, self._contexts, persons_keys([raw], using))
        return opened.plaintext if opened else super()._plaintext(raw, using, wrapped)

    def _converted(self, opened: Opened, using: str) -> StoredValue:
        """Encrypt the value for the field's context. A person's value keeps that person's key."""
        __traceback_hide__ = True
        field, context = self.field, self.field.seal_context
        try:
            value = field.from_plaintext(opened.plaintext)
            plaintext = field.plaintext_of(value)
        except ValueError:
            reason = f"the value of {opened.context} is not valid for {type(field).__name__}."
            raise ValueWouldChange(reason) from None
        # A copied column may have had another type. Its format is changed, but never its value.
        if field.from_plaintext(plaintext) != value:
            plaintext = opened.plaintext
        tags = field.tags_for(plaintext, using)
        if opened.secret is None:
            raw = crypto.seal(plaintext, verify_for_writing(keyring(), using), context, *tags)
        else:
            raw = crypto.seal_for_subject(plaintext, opened.secret, context, *tags)
        return StoredValue(raw, context)
