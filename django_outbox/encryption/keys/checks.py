"""System checks that test the keys by decrypting stored values, for every tenant.

A fingerprint only proves that a key is the one that was recorded. In a copy of the data, the
fingerprints may be missing, or ``migrate`` may have recorded them for the wrong key.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from django.core.checks import CheckMessage
from django.core.exceptions import ImproperlyConfigured
from django.db import Error, transaction

from django_outbox.encryption import conf, rotation
from django_outbox.encryption.checks import finding
from django_outbox.encryption.conversion.stored_checks import will_replace_values
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.encryption.keys import fingerprints
from django_outbox.encryption.keys.report import undecryptable
from django_outbox.encryption.scanning import locations, survey
from django_outbox.encryption.scanning.locations import Location
from django_outbox.foundation.orm.schema_errors import is_missing_column
from django_outbox.foundation.orm.tables import has_table, is_configured
from django_outbox.foundation.orm.tenancy import configured


def check_values(databases: Sequence[str] | None = None, **kwargs: Any) -> list[CheckMessage]:
    """Check that the keys can decrypt a sample of the stored values in these databases.

    This check runs only with ``check --database`` and ``migrate``.
    """
    if not databases or conf.settings_problems():
        return []
    try:
        configured()
        conf.keyring()
    except ImproperlyConfigured as error:
        hint = "See docs/howto/tenants.md."
        return [finding("E051", str(error), hint)]
    except EncryptionError:
        return []  # The checks of the keyrings report it.
    found: list[CheckMessage] = []
    seen: set[tuple[str, frozenset[tuple[str, ...]]]] = set()
    for tenant in locations.tenants_to_check():
        with locations.in_tenant(tenant):
            for alias in filter(is_configured, databases):
                for source in rotation.sources():
                    found += _check_source(source, Location(alias, tenant), seen)
    return found


def _check_source(
    source: rotation.Source, location: Location, seen: set[tuple[str, frozenset[tuple[str, ...]]]]
) -> Iterator[CheckMessage]:
    alias = location.alias
    if not isinstance(source, survey.Inspectable):
        return
    try:
        models = [model for model, _ in source.columns if has_table(model, alias)]
        tables = (source.name, frozenset(survey.tables_of(source, alias)))
        if not models or tables in seen:
            return
        seen.add(tables)
        if any(locations.has_hidden_rows(model, alias) for model in models):
            yield _not_verified(source, location, "row-level security may hide rows")
        with transaction.atomic(using=alias):
            failed = undecryptable(source, location)
            if failed and isinstance(source, rotation.FieldSource):
                failed = [] if will_replace_values(source.field, alias) else failed
        # The check E013 already reports keys that are missing according to the fingerprints.
        if failed and location.tenant is None:
            known = fingerprints.keys_are_missing([conf.keyring()], alias)
            failed = [] if known else failed
    except Error as error:
        # A pending migration may add the column, and migrate has to be able to run.
        if not is_missing_column(error):
            yield _not_verified(source, location, f"the query raised {type(error).__name__}")
        return
    for each in failed:
        hint = each.hint
        if isinstance(source, rotation.FieldSource):
            hint = (
                f"If E031 names this column too, follow only its hint. {hint} If another project"
                " writes this table, give the field the context that it has there, as in"
                ' context="app.model.field".'
            )
        # A single failing value under an old key may simply be damaged. That is only a warning, so
        # that migrate can run.
        if each.is_total and (each.tried > 1 or each.kid == conf.keyring().primary.kid):
            yield finding("E050", str(each), hint)
        else:
            yield finding("W050", str(each), hint)


def _not_verified(source: rotation.Source, location: Location, reason: str) -> CheckMessage:
    text = f"{source.name} ({location}): the keys were not verified against the values, because {reason}."
    hint = "Run the check as a database user who can read all rows of the table."
    return finding("W051", text, hint)
