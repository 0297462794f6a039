"""Keep ``Endpoint.save()`` from undoing what others have changed since the instance was loaded.

That could bring back a revoked secret or grant, or enable an endpoint that a sender has disabled.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import partial
from hashlib import sha256
from typing import Any, Self

from django.db import models, router, transaction

from django_outbox.foundation.orm.transactions import on_commit


class RevisedModel(models.Model):
    """A model whose ``save()`` writes only the changed fields, and increases the column ``revision``."""

    _stored: Mapping[str, bytes] = {}
    """A digest of each field's value as it was loaded or written. A copy would duplicate the secrets."""

    class Meta:
        abstract = True

    def save(self, **options: Any) -> None:
        """Insert the row, or write the fields that were changed on this instance."""
        __traceback_hide__ = True
        alias = options.get("using") or router.db_for_write(type(self), instance=self)
        if self._state.adding or options.get("force_insert"):
            super().save(**options)
            self.note_stored()
            return
        changed = {
            name: digest
            for name, digest in self._digests(options.pop("update_fields", None)).items()
            if digest != self._stored.get(name)
        }
        if not changed:
            return
        with transaction.atomic(using=alias):
            super().save(**options, update_fields=list(changed))
            row: Any = type(self)._base_manager.using(alias).filter(pk=self.pk)
            row.update(revision=models.F("revision") + 1)
        # After a rollback, the next save() must write these fields again.
        self._stored = {name: old for name, old in self._stored.items() if name not in changed}
        on_commit(partial(self._note_committed, changed), using=alias)

    @classmethod
    def from_db(cls, *args: Any, **kwargs: Any) -> Self:
        """Create an instance from a row, and remember its values."""
        __traceback_hide__ = True
        instance = super().from_db(*args, **kwargs)
        instance.note_stored()
        return instance

    def refresh_from_db(
        self,
        using: str | None = None,
        fields: Iterable[str] | None = None,
        *args: Any,
        **kwargs: Any,
    ) -> None:
        """Load the fields again, and remember their values."""
        names = None if fields is None else list(fields)
        super().refresh_from_db(using, names, *args, **kwargs)
        self.note_stored(names)

    def note_stored(self, names: Iterable[str] | None = None) -> None:
        """Remember that the row has this instance's values in these fields, or in all that are loaded."""
        self._stored = {**self._stored, **self._digests(names)}

    def _note_committed(self, written: Mapping[str, bytes]) -> None:
        current = self._digests(written)
        self.note_stored(name for name in current if current[name] == written[name])

    def _digests(self, names: Iterable[str] | None) -> dict[str, bytes]:
        __traceback_hide__ = True
        values = vars(self)
        loaded = {field.name for field in self._meta.concrete_fields} & values.keys()
        if names is not None:
            loaded &= set(names)
        return {name: sha256(ascii(values[name]).encode()).digest() for name in loaded}
