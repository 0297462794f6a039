"""Turn the values of a column in ``WRITE_PLAINTEXT`` back into plaintext.

This uses the passes of ``rotation``. A value is therefore written only if it has not changed since
it was read, which also keeps a concurrent erasure in effect.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any

from django.db import connections
from django.db.models import CharField, F, Q, TextField, Value

from django_outbox.encryption import crypto
from django_outbox.encryption.conversion.damage import refuse_damaged
from django_outbox.encryption.erasure import keys as subject_keys
from django_outbox.encryption.erasure.columns import may_be_of_other_tenant, named_subject
from django_outbox.encryption.exceptions import EncryptionError, SubjectErased, ValueWouldChange
from django_outbox.encryption.keys.persons import rows_by_id
from django_outbox.encryption.masking import VerifiedValue
from django_outbox.encryption.rotation import FieldSource, Rewrite, Task
from django_outbox.encryption.subjects import subject_column


class DecryptingSource(FieldSource):
    """Counts and decrypts the ciphertext in one column."""

    def remaining(self, task: Task) -> int:
        """Count the values that a plain field could not read."""
        return self.count_rewrites(task)

    def selection(self, task: Task) -> tuple[Q, Any]:
        """Select every value, with the id of its person if the field has a subject."""
        field = self.field
        # In a table that tenants share, an id alone does not say who the person is.
        has_person = field.subject is not None and not may_be_of_other_tenant(field.model)
        identifier = F(subject_column(field).attname) if has_person else Value("")
        return Q(**{f"{field.name}__isnull": False}), identifier

    def rewrites(self, batch: list[Any], task: Task) -> Iterator[Rewrite]:
        """Yield the values that are encrypted, damaged or erased."""
        __traceback_hide__ = True
        using = task.using
        batch = [row for row in batch if not self._is_done(row[1], using)]
        keys = rows_by_id((crypto.subject_key_id(raw) for _, raw, _ in batch), using)
        persons = {pk: named_subject(self.field, identifier) for pk, _, identifier in batch}
        current = subject_keys.current_rows(set(filter(None, persons.values())), using)
        # A value from before the field had a subject can be decrypted without the person's key.
        erased = {person for person, key in current.items() if not key.wrapped}
        for pk, raw, _ in batch:
            if persons[pk] in erased:
                yield Rewrite(pk, raw, self._blank)
            else:
                key = keys.get(crypto.subject_key_id(raw))
                wrapped = None if key is None else key.wrapped
                yield Rewrite(pk, raw, partial(self._decrypted, raw, wrapped, using))

    def _is_done(self, raw: str, using: str) -> bool:
        __traceback_hide__ = True
        if not self.field.is_clear(raw, using):
            return False
        try:
            refuse_damaged(raw, using)
        except EncryptionError:
            return False
        return not crypto.contains_token(raw)

    def _decrypted(self, raw: str, wrapped: str | None, using: str) -> VerifiedValue | None:
        __traceback_hide__ = True
        try:
            text = self.field.clear_text(self._plaintext(raw, using, wrapped), connections[using])
        except SubjectErased:
            return self._blank()
        if text is None:
            raise ValueWouldChange(
                "the value cannot be stored as plaintext, because it looks like ciphertext or"
                " contains a NUL character. Change the value."
            )
        return VerifiedValue(text, self.field.seal_context)

    def _blank(self) -> VerifiedValue | None:
        """Return what replaces an erased value, whose marker a plain field would show."""
        if self.field.null:
            return None
        if isinstance(self.field, CharField | TextField):
            return VerifiedValue("", self.field.seal_context)
        raise SubjectErased(
            "the value is erased, and the field cannot be empty. Add null=True, or delete the row."
        )
