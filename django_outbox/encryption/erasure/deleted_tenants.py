"""The persons' keys of a deleted tenant: separate them from its name, and destroy them on request.

A person's key is found by a hash that includes the tenant's name. When a tenant is retired, its keys
move to a name that no tenant has, such as ``acme (retired 20300131T120000.000000Z)``. A new tenant
``acme`` then finds none of them. Stored values stay readable, because they refer to a key's id.

The keys are not destroyed at once, because the deletion may be a mistake.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime

from django.db import transaction
from django.db.models import QuerySet
from django.utils.translation import gettext, gettext_noop

from django_outbox.encryption import addresses, conf
from django_outbox.encryption.erasure import journal
from django_outbox.encryption.erasure import keys as subject_keys
from django_outbox.encryption.erasure.columns import may_be_of_other_tenant
from django_outbox.encryption.erasure.erasing import clean, destroy, never_reached, record_on_commit
from django_outbox.encryption.erasure.keys import RETIRED, has_keys, keys_alias
from django_outbox.encryption.erasure.places import Erasure, Person
from django_outbox.encryption.erasure.reading import rows_with_keys
from django_outbox.encryption.erasure.restored_keys import erasing
from django_outbox.encryption.exceptions import DecryptionFailed, ErasureRefused, KeyDestroyed
from django_outbox.encryption.fields import encrypted_fields
from django_outbox.encryption.guards.queries import label_of
from django_outbox.encryption.keys.fingerprints import verify_for_writing
from django_outbox.encryption.keys.persons import in_chunks, key_rows, secret_of
from django_outbox.encryption.models import SubjectKey
from django_outbox.encryption.scanning.locations import every_tenant, in_tenant, table_identity
from django_outbox.encryption.scanning.views import shows_another_field
from django_outbox.encryption.subjects import Subject
from django_outbox.foundation.orm.tables import has_table, is_configured
from django_outbox.foundation.orm.tenancy import UnknownTenant


def is_retired_name(stored: str, name: str) -> bool:
    """Return whether a key with the tenant ``stored`` is of a deleted tenant that had this name."""
    return stored.startswith(name + RETIRED)


def retire_keys(name: str) -> int:
    """Move the keys of this deleted tenant's persons to a new name, and return their number.

    No tenant may be active. A living key is encrypted again, because it is bound to its hash.
    """
    __traceback_hide__ = True
    using = keys_alias()
    if conf.encryption_settings().erasure_journal and is_configured(using):
        # The deletion is committed by then, so an error is only logged.
        transaction.on_commit(lambda: _dismiss_erasures(name, using), using, robust=True)
    if not has_keys(using):
        return 0
    retired, count = f"{name}{RETIRED}{datetime.now(UTC):%Y%m%dT%H%M%S.%fZ})", 0
    with transaction.atomic(using=using):
        ids = key_rows(using).filter(tenant=name).order_by("digest").values_list("pk", flat=True)
        for part in in_chunks(ids):
            locked = key_rows(using).filter(pk__in=part).order_by("digest", "generation")
            # MySQL compares names without regard to case.
            rows = [row for row in locked.select_for_update() if row.tenant == name]
            for row in rows:
                move_key(row, retired, using)
            key_rows(using).bulk_update(rows, ["tenant", "digest", "wrapped", "wrapped_by"], 100)
            count += len(rows)
    return count


def _dismiss_erasures(name: str, using: str) -> None:
    """Note in the journal that these erasures were of keys in the deleted tenant's own table.

    Otherwise the empty table of a new tenant with the name would look like a restored backup.
    """
    entries = journal.entries_of(name)
    if not entries:
        return
    with in_tenant(None):
        shared: set[str] = set()
        for part in in_chunks({each.key_id for each in entries}) if has_keys(using) else ():
            shared.update(key_rows(using).filter(pk__in=part).values_list("pk", flat=True))
        database = addresses.remember(using)
    for entry in entries:
        if entry.key_id not in shared and database.label not in entry.dismissed_by:
            entry.dismiss(database)


def move_key(row: SubjectKey, tenant: str, using: str) -> None:
    """Give the key another tenant and encrypt it for its new hash, without saving the row."""
    __traceback_hide__ = True
    secret = None
    with suppress(DecryptionFailed, KeyDestroyed):  # Nothing can read such a key, wherever it is.
        secret = secret_of(row).secret if row.wrapped else None
    row.tenant = tenant
    if row.digest != row.id:  # Otherwise no person is looked up by it.
        row.digest = Subject.of(row.subject).digest(tenant)
    if secret is not None:
        key = verify_for_writing(conf.keyring(conf.SUBJECTS), using)
        row.wrapped = subject_keys.wrap(secret, row, key)
        row.wrapped_by = " ".join(dict.fromkeys([*row.wrapped_by.split(), key.kid]))


def tenant_exists(name: str) -> bool:
    """Return whether the project has a tenant with this name."""
    try:
        with in_tenant(name):
            return True
    except UnknownTenant:
        return False


def persons_of(name: str, subject: Subject | None = None) -> list[tuple[str, Subject]]:
    """Return the stored tenant and the subject of each person of the deleted tenants with this name.

    If ``subject`` is given, return only that person. No tenant may be active.
    """
    if not has_keys(keys_alias()):
        return []
    # The keys still have the name itself if the tenant was not retired, or if its schema was kept.
    plain = None if tenant_exists(name) else name
    rows = key_rows().filter(tenant__startswith=name)
    rows = rows if subject is None else rows.filter(subject=str(subject))
    return [
        (tenant, Subject.of(stored))
        for tenant, stored in sorted(set(rows.values_list("tenant", "subject")))
        if (tenant == plain or is_retired_name(tenant, name))
        and (subject is None or stored == str(subject))
    ]


def refuse_keys_in_use(keys: QuerySet[SubjectKey]) -> None:
    """Raise ``ErasureRefused`` if the own tables of a living tenant need these deleted tenants' keys.

    That is so after a tenant was restored, renamed or cloned. No tenant may be active.
    """
    living, shared = keys.exclude(wrapped=""), table_identity(SubjectKey, keys.db)
    for tenant in filter(None, every_tenant()) if living.exists() else ():
        with in_tenant(tenant):
            if table_identity(SubjectKey, keys_alias()) != shared:
                continue
            for field in encrypted_fields():
                if (
                    not may_be_of_other_tenant(field.model)
                    and has_table(field.model, keys.db)
                    and not shows_another_field(field, keys.db)
                    and rows_with_keys(field, living).exists()
                ):
                    raise ErasureRefused(
                        f"the tenant {tenant!r} exists, and has values that are encrypted with the"
                        " deleted tenant's keys, probably because it was restored, renamed or cloned."
                        " These keys were not destroyed. Run outbox_reencrypt first, which gives the"
                        " tenant's persons their own keys.",
                        place=label_of(field),
                    )


@erasing()
def erase_person(tenant: str, subject: Subject, *, dry_run: bool, scrub: bool) -> Erasure:
    """Destroy the keys of one result of ``persons_of()``. No tenant may be active.

    With ``scrub``, also search the shared tables for what does not depend on the keys. The signal
    ``subject_erased`` is not sent, because its receivers would take the subject for somebody else.
    """
    using, report = keys_alias(), Erasure(subject, dry_run)
    journal.storage()
    if not dry_run:
        journal.refuse_unwritable(tenant)
    with transaction.atomic(using=using):
        rows = subject_keys.rows_of(subject.digest(tenant), using, lock=not dry_run)
        living = [row for row in rows if row.wrapped]
        report.had_key = bool(living)
        if scrub:
            key_ids = frozenset(row.id for row in rows)
            clean(Person(subject, tenant, using, key_ids, is_erased=not living), report)
        if not dry_run:
            record_on_commit(rows, using, report)
            destroy(living, using, announce=False)
    report.not_reached[gettext_noop("the tenant's own tables")] = gettext(
        "If the tenant's schema or database still exists, drop it. It keeps blind index tags and"
        " unencrypted columns."
    )
    report.not_reached |= never_reached(rows)
    return report
