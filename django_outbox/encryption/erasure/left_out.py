"""Name the databases with persons' keys that an erasure or an export has not searched."""

from __future__ import annotations

from django.db import Error as DatabaseError
from django.db import connections, router

from django_outbox.encryption.keys.persons import key_rows
from django_outbox.encryption.models import SubjectKey
from django_outbox.encryption.scanning.locations import is_replica
from django_outbox.encryption.shards import keys_alias, shard_aliases
from django_outbox.encryption.subjects import Subject
from django_outbox.foundation.orm.databases import uses_sql
from django_outbox.foundation.orm.tables import database_identity, has_table, is_configured
from django_outbox.foundation.orm.tenancy import detected

ADVICE = 'List all shards in OUTBOX["DATABASES"], and run this command again.'


def left_out(subject: Subject) -> dict[str, bool]:
    """Return the other databases that have keys or cannot be read, and whether this person has a key there.

    With tenants, the result is empty, because the same id in another tenant is another person.
    """
    covered = {database_identity(each) for each in (keys_alias(), *shard_aliases())}
    found = {}
    for alias in () if detected() else filter(is_configured, connections):
        if database_identity(alias) in covered or not uses_sql(connections[alias]):
            continue
        try:
            is_own = router.allow_migrate_model(alias, SubjectKey) and not is_replica(alias)
            if is_own and has_table(SubjectKey, alias) and key_rows(alias).exists():
                own = key_rows(alias).filter(digest=subject.digest(""))
                found[alias] = own.exclude(wrapped="").exists()
        except DatabaseError:
            found[alias] = False
        except AssertionError:  # A TestCase raises this for the databases that it does not use.
            continue
    return found
