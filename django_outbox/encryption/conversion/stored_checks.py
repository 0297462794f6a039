"""System checks of the stored values: their contexts, and the tags of their blind indexes."""

from __future__ import annotations

import shlex
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from django.core.checks import CheckMessage
from django.db import DatabaseError, connections, transaction

from django_outbox.encryption import conf, crypto, normalisers
from django_outbox.encryption.checks import check_part, finding, locations_to_check
from django_outbox.encryption.conversion import samples
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.encryption.fields import EncryptedField, encrypted_fields
from django_outbox.encryption.guards.queries import label_of
from django_outbox.encryption.rotation import FieldSource
from django_outbox.encryption.scanning.locations import table_identity

if TYPE_CHECKING:
    from django_outbox.encryption.conversion.lineage import Lineage


def check_stored(databases: Sequence[str] | None = None, **kwargs: Any) -> list[CheckMessage]:
    """Check on a sample of stored values that each encrypted field can decrypt and find them.

    Decryption fails if the field's context (the column name that its values were encrypted for) has
    changed, for example after a rename. Lookups miss rows if the function of a blind index's part
    has changed without a new version.

    This check runs only with ``check --database`` and ``migrate``.
    """
    fields = list(encrypted_fields())
    if not databases or not fields or conf.settings_problems():
        return []
    found: list[CheckMessage] = []
    stored: dict[EncryptedField, set[str]] = defaultdict(set)
    lineages: dict[frozenset[Any], Lineage] = {}
    seen: set[tuple[Any, tuple[str, ...]]] = set()
    for location in locations_to_check(databases):
        alias = location.alias
        # Other checks and commands report a missing database, table, column or key.
        with suppress(DatabaseError), location.entered():
            lineage = _pending(alias, lineages)
            for field in fields:
                with suppress(DatabaseError, EncryptionError), transaction.atomic(using=alias):
                    table = (field, table_identity(field.model, alias))
                    if table not in seen and not lineage.will_replace_values(field):
                        seen.add(table)
                        messages = _inspect(field, alias, lineage, stored[field])
                        found += [each for each in messages if each not in found]
    return [
        *_check_contexts(stored, next(iter(lineages.values()), None) or _pending(None, {})),
        *found,
    ]


def will_replace_values(field: EncryptedField, alias: str) -> bool:
    """Return whether a pending migration replaces the values that are stored under the field's name.

    ``migrate`` judges such a column by its result, so a check must not refuse it beforehand.
    """
    return _pending(alias, {}).will_replace_values(field)


def _pending(alias: str | None, cache: dict[frozenset[Any], Lineage]) -> Lineage:
    # Imported here because no other process needs the migration machinery.
    from django.db.migrations.recorder import MigrationRecorder

    from django_outbox.encryption.conversion.lineage import Lineage

    applied = frozenset(MigrationRecorder(connections[alias]).applied_migrations() if alias else ())
    if applied not in cache:
        cache[applied] = Lineage.of_pending(alias)
    return cache[applied]


def _inspect(
    field: EncryptedField, alias: str, lineage: Lineage, contexts: set[str]
) -> Iterator[CheckMessage]:
    """Check the tags of the field's values, and add the values' contexts to ``contexts``."""
    sample = samples.tokens(field, alias)
    contexts.update(samples.contexts_of(field, sample, lineage.contexts, alias).values())
    contexts.discard(samples.DAMAGED)
    return check_tags(field, sample.values(), alias)


# Contexts.


def check_recorded_contexts(recorded: Callable[[EncryptedField], Any]) -> list[CheckMessage]:
    """Report fields that were renamed or moved without passing their old name as ``context``.

    ``recorded`` takes a model's field and returns that field as the migrations define it.
    """
    return list(_wrong_contexts(_recorded_contexts(recorded)))


def _recorded_contexts(recorded: Callable[[EncryptedField], Any]) -> dict[EncryptedField, str]:
    """Return the context in the migrations of each renamed field that has no ``context``."""
    found = {}
    for field in encrypted_fields():
        before = None if field.has_given_context else recorded(field)
        # A hand-written migration may not record the context.
        context = before.seal_context if isinstance(before, EncryptedField) else ""
        if context and context != field.seal_context:
            found[field] = context
    return found


def _field_in(state: Any, field: Any) -> Any:
    """Return the field as a migration state defines it, or None if it is not in that state."""
    meta = field.model._meta
    model = state.models.get((meta.app_label, meta.model_name))
    return None if model is None else model.fields.get(field.name)


def _check_contexts(
    stored: Mapping[EncryptedField, set[str]], lineage: Lineage
) -> Iterator[CheckMessage]:
    """Compare each field's context with those of its values, or else with its migrations."""
    to_keep = _recorded_contexts(partial(_field_in, lineage.state))
    in_use = {field.seal_context for field in encrypted_fields() if field.model._meta.managed}
    for field, contexts in stored.items():
        if not contexts:
            continue
        recorded = to_keep.pop(field, None)
        others = sorted(contexts - {field.seal_context, field.original_context or ""})
        is_free = not (field.model._meta.managed and contexts & in_use)
        if others and len(contexts) == 1 and is_free:
            to_keep[field] = others[0]
        elif others:
            text = (
                f"{label_of(field)}: stored values were encrypted for"
                f" {' and '.join(map(repr, others))}, so the field cannot decrypt them."
            )
            named = [each for each in others if each not in lineage.former_contexts(field)]
            yield finding("E031", text, reencrypt_hint(FieldSource(field).name, named), field)
        elif recorded:
            text = (
                f"{label_of(field)}: the migrations have the context {recorded!r}, which the stored"
                " values no longer have, so data migrations cannot read them."
            )
            hint = f"Give the field context={field.seal_context!r}, and run makemigrations."
            yield finding("W285", text, hint, field)
    yield from _wrong_contexts(to_keep)


def _wrong_contexts(to_keep: Mapping[EncryptedField, str]) -> Iterator[CheckMessage]:
    by_line: dict[int, list[EncryptedField]] = defaultdict(list)
    for field in to_keep:
        by_line[field.creation_counter].append(field)
    for fields in by_line.values():
        text = (
            f"{', '.join(map(label_of, fields))}: the stored values were encrypted for a"
            " different context than the field has now, so they cannot be decrypted. This"
            " usually follows a rename."
        )
        first = fields[0]
        yield finding("E031", text, context_argument(first, to_keep, to_keep[first]), first)


def context_argument(field: Any, to_keep: Mapping[Any, str], context: str) -> str:
    """Return the advice to give ``context`` to a model's field, which may be None.

    Fields that are inherited from an abstract parent, or copied to a history table, share one
    declaration. It then needs a dict, for which ``to_keep`` has the contexts of the other fields.
    """
    line = field and field.creation_counter
    shared = [each for each in encrypted_fields() if each.creation_counter == line]
    written = repr(context)
    if len(shared) > 1:
        contexts = {each: each.seal_context for each in shared if each.has_given_context}
        contexts |= {each: to_keep[each] for each in shared if each in to_keep} | {field: context}
        named = (f'"{each.model._meta.label_lower}": "{text}"' for each, text in contexts.items())
        written = f"{{{', '.join(named)}}}"
    return f"Add this argument to the field: context={written}"


def reencrypt_hint(name: str, contexts: Collection[str]) -> str:
    """Return the advice to convert a column's values, also from contexts that must be named."""
    options = "".join(f" --from-context {shlex.quote(each)}" for each in contexts)
    condition = "If these values belong in this column, run" if contexts else "Run"
    return f"{condition}: manage.py outbox_reencrypt {name}{options}"


# Tags.


def check_tags(field: EncryptedField, stored: Iterable[str], alias: str) -> Iterator[CheckMessage]:
    """Report the tags of removed indexes, and those that a part's function no longer computes."""
    source, indexes = FieldSource(field), field.blind_indexes.values()
    if any(normalisers.unknown(each.normalisers) or list(check_part(each)) for each in indexes):
        return  # Reported by the check of the index.
    # With the name of a column, the command would leave out its history tables.
    hint = "Run: manage.py outbox_reencrypt --index"
    labels = {index.label for index in indexes}
    computed = [index for index in indexes if index.part.kind == "function"]
    has_leftovers = False
    for raw in filter(crypto.is_well_formed, stored):
        tags = crypto.parse(raw).tags
        named = tags.by_label()
        has_leftovers |= not named.keys() <= labels
        right = source.right_tags(raw, alias) if computed else []
        same_key = [each.by_label() for each in right if each.kid == tags.kid]
        for index in computed if same_key else ():
            if index.label in named and named[index.label] != same_key[0][index.label]:
                text = (
                    f"{label_of(index)}: the stored values were indexed with another version of its"
                    " part. Lookups would miss them, and duplicates would not be detected."
                )
                yield finding("E032", text, hint, index)
                return
    if has_leftovers:
        text = (
            f"{label_of(field)}: some values still have tags of a removed or changed blind index."
        )
        yield finding("W032", text, hint, field)
