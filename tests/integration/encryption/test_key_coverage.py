"""The key commands verify what they claim, or refuse."""

import io
from contextlib import contextmanager

import pytest
from django.core import checks
from django.core.management import CommandError, call_command
from django.db import connection, connections, transaction

from django_outbox import enqueue
from django_outbox.encryption import rotation
from django_outbox.encryption.exceptions import StillInUse
from django_outbox.encryption.keys import fingerprints
from django_outbox.encryption.models import KeyFingerprint
from django_outbox.event_types.registry import event_type
from tests.encryptionapp.models import Customer
from tests.integration.encryption.conftest import entry, put_stored, stored, wrong_entry
from tests.support import services
from tests.support.databases import on_postgresql
from tests.support.registries import forget_event_type

pytestmark = pytest.mark.usefixtures("destroys_keys")
TABLE = Customer._meta.db_table
COMMANDS = (["outbox_keys", "status"], ["outbox_reencrypt"])


def run(*words):
    call_command(*words, stdout=io.StringIO(), stderr=io.StringIO())


def destroy(**options):
    return rotation.destroy("default", "a", lambda seconds: None, **options)


def check_ids():
    found = checks.run_checks(tags=[checks.Tags.database], databases=["default"])
    return {each.id.partition(".")[2] for each in found if "encryption" in each.id}


@contextmanager
def changed(*statements):
    """Run these statements in a transaction that is rolled back afterwards."""
    with transaction.atomic():
        with connection.cursor() as cursor:
            for statement in statements:
                cursor.execute(statement)
        yield
        transaction.set_rollback(True)


def assert_all_refuse(naming):
    for words in COMMANDS:
        with pytest.raises(CommandError, match=naming):
            run(*words)
    with pytest.raises(StillInUse, match=naming):
        destroy()


@pytest.fixture
def old_value(database, rings):
    Customer.objects.create(tax_id="12345")
    rings(default=[entry("b"), entry("a", "retired")])


@pytest.mark.slow
@pytest.mark.parametrize("is_migrated_again", [False, True])
def test_a_wrong_key_is_noticed_in_a_copy_without_the_fingerprints(rings, is_migrated_again):
    Customer.objects.create(tax_id="12345")
    KeyFingerprint.objects.all().delete()
    rings(default=[wrong_entry("a")])
    if is_migrated_again:
        fingerprints.record_after_migrate(using="default")
    for words in COMMANDS:
        with pytest.raises(CommandError, match="tax_id"):
            run(*words)
    assert "E050" in check_ids()


@pytest.mark.slow
def test_the_reader_of_another_projects_table_is_told_of_the_context(rings, monkeypatch):
    with monkeypatch.context() as other_project:
        other_project.setattr(Customer._meta.get_field("tax_id"), "seal_context", "crm.client.vat")
        Customer.objects.create(tax_id="12345")
    found = checks.run_checks(tags=[checks.Tags.database], databases=["default"])
    [hint] = [each.hint for each in found if each.id.endswith("E050")]
    assert "context=" in hint


@pytest.mark.slow
def test_a_wrong_key_is_noticed_in_messages(rings):
    schema = {
        "type": "object",
        "properties": {"name": {"type": "string", "x-gdpr-sensitive": True}},
    }
    event_type("person.joined")(type("PersonJoined", (), {"schema": schema}))
    try:
        with transaction.atomic():
            enqueue("person.joined", {"name": "Zerrin"})
    finally:
        forget_event_type("person.joined", 1)
    KeyFingerprint.objects.all().delete()
    rings(default=[wrong_entry("a")])
    for words in COMMANDS:
        with pytest.raises(CommandError, match="payload"):
            run(*words)


@pytest.mark.slow
def test_nothing_is_reencrypted_under_a_wrong_primary_key(old_value, rings):
    old = Customer.objects.get()
    before = stored(old, "tax_id")
    Customer.objects.create(tax_id="67890")
    KeyFingerprint.objects.all().delete()
    rings(default=[wrong_entry("b"), entry("a", "retired")])
    with pytest.raises(CommandError):
        run("outbox_reencrypt")
    assert stored(old, "tax_id") == before


def test_one_damaged_value_does_not_stop_migrate():
    first, _ = (Customer.objects.create(tax_id=each) for each in ("12345", "67890"))
    token = stored(first, "tax_id")
    put_stored(first, "tax_id", token[:-5] + ("A" if token[-5] != "A" else "B") + token[-4:])
    assert check_ids() == {"W050"}


def test_the_last_value_under_a_retired_key_does_not_stop_migrate_if_damaged(old_value):
    old = Customer.objects.get()
    token = stored(old, "tax_id")
    put_stored(old, "tax_id", token[:-5] + ("A" if token[-5] != "A" else "B") + token[-4:])
    assert check_ids() == {"W050"}


@on_postgresql
@pytest.mark.thorough
def test_a_missing_table_does_not_count_as_empty(old_value):
    # Committed, because another alias of this database would wait for the lock.
    with connection.cursor() as cursor:
        cursor.execute(f"ALTER TABLE {TABLE} RENAME TO before_the_migration")
        try:
            assert_all_refuse(TABLE)
        finally:
            cursor.execute(f"ALTER TABLE before_the_migration RENAME TO {TABLE}")


@on_postgresql
@pytest.mark.thorough
def test_a_table_in_another_schema_does_not_count_as_empty(old_value):
    copy = f"CREATE TABLE acme.{TABLE} AS SELECT * FROM {TABLE}"
    with changed("CREATE SCHEMA acme", copy, f"DELETE FROM {TABLE}"):
        assert_all_refuse("--ignore acme")
        assert destroy(ignore=["acme"]).kid == "a"


@on_postgresql
@pytest.mark.thorough
def test_rows_that_row_level_security_hides_do_not_count_as_absent(old_value):
    role = services.session_name("outbox_rls")
    with changed(
        f"CREATE ROLE {role}",
        f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}",
        f"ALTER TABLE {TABLE} ENABLE ROW LEVEL SECURITY",
        f"SET LOCAL ROLE {role}",
    ):
        assert not Customer.objects.exists()
        assert_all_refuse("BYPASSRLS")
        assert "W051" in check_ids()


@pytest.mark.slow
@on_postgresql
def test_a_table_that_may_not_be_read_does_not_count_as_empty(old_value):
    role = services.session_name("outbox_denied")
    with changed(
        f"CREATE ROLE {role}",
        f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}",
        f"REVOKE ALL ON {TABLE} FROM {role}",
        f"SET LOCAL ROLE {role}",
    ):
        assert "W051" in check_ids()
        for words in (*COMMANDS, ["outbox_keys", "destroy", "a"]):
            with pytest.raises(CommandError), transaction.atomic():
                run(*words)


@pytest.mark.slow
def test_rows_that_the_base_manager_hides_are_counted(old_value, monkeypatch):
    monkeypatch.setattr(Customer._base_manager, "get_queryset", Customer.objects.none)
    with pytest.raises(StillInUse):
        destroy()


@pytest.mark.slow
@on_postgresql
def test_a_database_that_the_routers_exclude_is_counted_before_a_key_is_destroyed(rings, settings):
    class OnlyDefault:
        def allow_migrate(self, db, app_label, **hints):
            return db == "default"

    Customer.objects.using("sqlite").create(tax_id="12345")
    try:
        rings(default=[entry("b"), entry("a", "retired")])
        settings.DATABASE_ROUTERS = [OnlyDefault()]
        with pytest.raises(StillInUse, match="tax_id 1"):
            destroy()
        for words in COMMANDS:
            call_command(*words, stdout=(output := io.StringIO()))
            assert "(sqlite)" in output.getvalue()
        assert destroy(ignore=["sqlite"]).kid == "a"
    finally:
        settings.DATABASE_ROUTERS = []
        with connections["sqlite"].cursor() as cursor:
            cursor.execute(f"DELETE FROM {TABLE}")
