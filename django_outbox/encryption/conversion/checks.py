"""System checks for columns that hold plaintext, with or without a setting that allows it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

from django.core.checks import CheckMessage
from django.core.exceptions import ImproperlyConfigured
from django.db import Error, transaction
from django.db.models import Value
from django.db.models.lookups import Contains

from django_outbox.encryption import conf, crypto
from django_outbox.encryption.blind_index import lookups_of
from django_outbox.encryption.checks import finding, unknown_context
from django_outbox.encryption.conversion.samples import at_both_ends
from django_outbox.encryption.conversion.stored_checks import will_replace_values
from django_outbox.encryption.decryptors.foreign_tokens import foreign_format
from django_outbox.encryption.field_types import EncryptedBinaryField
from django_outbox.encryption.fields import EncryptedField, column_text, encrypted_fields
from django_outbox.encryption.guards.queries import label_of, stored_text
from django_outbox.encryption.scanning import locations
from django_outbox.encryption.scanning.locations import Location
from django_outbox.foundation.orm.tables import is_configured

_SETTING = 'OUTBOX_ENCRYPTION["WRITE_PLAINTEXT"]'
_GUIDE = "See docs/howto/encrypt-a-column.md."


def _listed() -> list[str]:
    return [] if conf.settings_problems() else sorted(conf.encryption_settings().write_plaintext)


def check_setting(app_configs: Any = None, **kwargs: Any) -> list[CheckMessage]:
    """Check that each column in ``WRITE_PLAINTEXT`` exists and can hold plaintext."""
    fields = {field.seal_context.lower(): field for field in encrypted_fields()}
    found = []
    for context in _listed():
        field = fields.get(context)
        if field is None:
            found.append(unknown_context("WRITE_PLAINTEXT", context))
        elif field.previously or isinstance(field, EncryptedBinaryField):
            why = "has previously=…" if field.previously else "is binary"
            text = f"{label_of(field)} {why}, so it cannot be written as plaintext."
            found.append(finding("E036", text, f"Remove it from {_SETTING}. {_GUIDE}", field))
    return found


def check_deployment(app_configs: Any = None, **kwargs: Any) -> list[CheckMessage]:
    """Warn of the columns that are not being encrypted, and name the queries that they have lost.

    This runs with ``check --deploy``.
    """
    fields = {field.seal_context.lower(): field for field in encrypted_fields()}
    hint = f"Once no process has the plain field, move the column to ALLOW_PLAINTEXT. {_GUIDE}"
    found = []
    for context in _listed():
        text = f"{context} is written as plaintext ({_SETTING})."
        if field := fields.get(context):  # The check E027 reports any other name.
            text += (
                " Even so, these queries on it already raise FieldError: sorting, grouping,"
                " distinct(), aggregates, database functions, comparisons with other columns, and"
                f" filters with any lookup other than {', '.join(lookups_of(field))}."
            )
        found.append(finding("W006", text, hint))
    return found


def check_plaintext(databases: Sequence[str] | None = None, **kwargs: Any) -> list[CheckMessage]:
    """Report plaintext that no setting allows. This runs with ``check --database`` and ``migrate``.

    It is only a warning, because a pending migration may be about to encrypt the values.
    """
    if not databases or conf.settings_problems():
        return []
    found: list[CheckMessage] = []
    with suppress(ImproperlyConfigured):  # Another check reports a wrong OUTBOX_TENANTS.
        found += _with_plaintext(databases)
    return found


def _with_plaintext(databases: Sequence[str]) -> Iterator[CheckMessage]:
    seen: set[tuple[EncryptedField, tuple[str, ...]]] = set()
    for tenant in locations.tenants_to_check():
        with locations.in_tenant(tenant):
            for alias in filter(is_configured, databases):
                for field in encrypted_fields():
                    # A pending migration may create the table or the column.
                    with suppress(Error), transaction.atomic(using=alias):
                        column = (field, locations.table_identity(field.model, alias))
                        if column not in seen:
                            seen.add(column)
                            warning = plaintext_warning(field, field, Location(alias, tenant))
                            if warning and not will_replace_values(field, alias):
                                yield warning


def plaintext_warning(
    field: EncryptedField, column: EncryptedField, location: Location
) -> CheckMessage | None:
    """Return a warning if there is plaintext that the field does not allow, or else None.

    ``column`` is the field through which the table is read, which may be that of a migration.
    """
    is_allowed = field.previously or conf.allows_plaintext(field.seal_context)
    if is_allowed or not _has_plaintext(column, location.alias):
        return None
    text = f"{label_of(field)} ({location}) contains plaintext, which cannot be read or looked up."
    hint = (
        f'List "{field.seal_context}" in {_SETTING} while any process has the plain field,'
        f" and then in ALLOW_PLAINTEXT until outbox_reencrypt has succeeded. If a pending"
        f" migration encrypts the values, you need neither setting. {_GUIDE}"
    )
    return finding("W007", text, hint, field)


def _has_plaintext(field: EncryptedField, alias: str) -> bool:
    __traceback_hide__ = True
    stored = stored_text(field)
    for rows in at_both_ends(field.model, alias):
        values = rows.filter(**{f"{field.name}__isnull": False}).values_list(stored, flat=True)
        values = values.exclude(Contains(stored, Value(f"{crypto.VERSION}.")))
        # Another library's ciphertext needs other advice, which the check E062 gives.
        if not all(map(foreign_format, map(column_text, values[:20]))):
            return True
    return False
