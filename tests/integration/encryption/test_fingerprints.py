"""A wrong key under a known id stops before anything is written."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest
from django.core.management import call_command
from django.db import DatabaseError, connection, transaction

from django_outbox.encryption import keyring
from django_outbox.encryption.exceptions import EncryptionError, KeyDestroyed, WrongKey
from django_outbox.encryption.keys import fingerprints
from django_outbox.encryption.models import KeyFingerprint
from tests.encryptionapp.models import Customer
from tests.integration.encryption.conftest import entry, stored, wrong_entry
from tests.support.databases import on_every_database_and_mongodb
from tests.support.transactions import managed_by_hand

pytestmark = [pytest.mark.slow, on_every_database_and_mongodb, pytest.mark.usefixtures("database")]


def recorded() -> set[tuple[str, str]]:
    return set(KeyFingerprint.objects.values_list("ring", "kid"))


def test_the_first_write_records_the_key_fingerprints_and_later_writes_add_no_query(
    django_assert_num_queries: Any,
):
    Customer.objects.create(tax_id="1")
    assert recorded() == {("default", "a"), ("index", "i1")}
    with django_assert_num_queries(1):
        Customer.objects.update(tax_id="2", notes="x")


def test_within_one_transaction_a_new_key_is_looked_up_once(django_assert_num_queries: Any):
    with transaction.atomic():
        Customer.objects.create(notes="x")
        with django_assert_num_queries(3):
            Customer.objects.bulk_create([Customer(notes="y"), Customer(notes="z")])
            Customer.objects.update(notes="x")
            Customer.objects.update(notes="y")


@pytest.mark.usefixtures("sql")
def test_a_fingerprint_that_a_savepoint_rolled_back_is_recorded_again():
    with transaction.atomic():
        with transaction.atomic():
            Customer.objects.create(notes="x")
            transaction.set_rollback(True)
        assert not recorded()
        Customer.objects.create(notes="x")
        assert recorded() == {("default", "a")}
    assert recorded() == {("default", "a")}


@pytest.mark.usefixtures("sql")
def test_a_fingerprint_is_recorded_with_autocommit_off():
    with managed_by_hand(commits=False):
        Customer.objects.create(notes="x")
    assert not recorded()
    with managed_by_hand():
        Customer.objects.create(notes="x")
    assert recorded() == {("default", "a")}


def test_a_fingerprint_that_a_transaction_rolled_back_is_recorded_by_the_next_write(
    database: Any,
):
    with suppress(LookupError), database.atomic():
        Customer.objects.create(notes="x")
        assert ("default", "a") in recorded()
        raise LookupError
    assert not recorded()
    Customer.objects.create(notes="x")
    assert ("default", "a") in recorded()


@pytest.mark.parametrize("ring", ["default", "index"])
def test_a_wrong_key_under_a_known_key_id_is_refused_before_any_write(ring: str, rings: Any):
    Customer.objects.create(tax_id="1", name="first")
    rings(**{ring: [wrong_entry("a" if ring == "default" else "i1")]})
    for write in (
        lambda: Customer.objects.create(tax_id="2"),
        lambda: Customer.objects.bulk_create([Customer(tax_id="3")]),
        lambda: Customer.objects.update(tax_id="4"),
    ):
        with pytest.raises(WrongKey, match="fingerprint"):
            write()
    assert list(Customer.objects.values_list("name", flat=True)) == ["first"]
    assert (stored(Customer.objects.only("pk").get(), "tax_id") or "").startswith("i1:")
    rings()
    assert Customer.objects.get(tax_id="1").name == "first"


def test_searching_with_a_wrong_index_key_is_an_error_not_an_empty_answer(rings: Any):
    Customer.objects.create(tax_id="1")
    rings(index=[wrong_entry("i1")])
    with pytest.raises(WrongKey):
        Customer.objects.filter(tax_id="1").exists()
    rings(index=[entry("i2"), wrong_entry("i1", "retired")])
    with pytest.raises(WrongKey):
        Customer.objects.filter(tax_id="1").exists()


def give_up(ring: str, kid: str) -> None:
    """What ``outbox_keys destroy`` does in another process."""
    fingerprints.mark_destroyed(keyring(ring), keyring(ring).keys[kid], "default")


def a_minute_passes() -> None:
    for use in fingerprints._verified:
        fingerprints._verified[use] -= fingerprints.KNOWN_FOR


def test_a_destroyed_key_cannot_encrypt_even_if_it_is_back_in_the_keyring(rings: Any):
    Customer.objects.create(notes="x")
    give_up("default", "a")
    rings()
    with pytest.raises(KeyDestroyed, match="outbox_keys destroy"):
        Customer.objects.create(notes="y")


@pytest.mark.parametrize(("ring", "kid"), [("default", "a"), ("index", "i1")])
def test_a_process_with_an_old_keyring_notices_within_a_minute_that_its_key_was_destroyed(
    ring: str, kid: str
):
    Customer.objects.create(tax_id="1")
    give_up(ring, kid)
    a_minute_passes()
    for _ in range(2):
        with pytest.raises(KeyDestroyed, match="outbox_keys destroy"):
            Customer.objects.create(tax_id="2")
    assert Customer.objects.only("tax_id").get().tax_id == "1"


def test_a_destroyed_key_still_finds_and_decrypts_values_while_the_keyring_has_it_as_retired(
    rings: Any,
):
    Customer.objects.create(tax_id="1")
    rings(default=[entry("b"), entry("a", "retired")], index=[entry("i2"), entry("i1", "retired")])
    give_up("index", "i1")
    give_up("default", "a")
    assert Customer.objects.get(tax_id="1").tax_id == "1"


def test_the_fingerprint_of_a_key_in_use_is_checked_once_a_minute(django_assert_num_queries: Any):
    Customer.objects.create(notes="x")
    a_minute_passes()
    with django_assert_num_queries(2):
        Customer.objects.update(notes="y")
    with django_assert_num_queries(1):
        Customer.objects.update(notes="z")


def test_the_fingerprint_check_adds_no_query_inside_a_test_case(django_assert_num_queries: Any):
    Customer.objects.create(notes="x")
    a_minute_passes()
    block = transaction.atomic()
    block._from_testcase = True  # type: ignore[attr-defined]  # as TestCase marks its own
    with block, transaction.atomic(), django_assert_num_queries(1):
        Customer.objects.update(notes="y")


@pytest.mark.usefixtures("sql")
def test_a_verified_key_keeps_encrypting_if_the_fingerprint_table_cannot_be_read(
    monkeypatch: pytest.MonkeyPatch,
):
    notes = Customer._meta.get_field("notes")
    Customer.objects.create(notes="x")
    a_minute_passes()
    with transaction.atomic():
        with suppress(DatabaseError), connection.cursor() as cursor:
            cursor.execute("SELECT nothing FROM nowhere")
        assert notes.get_db_prep_value("y", connection)
        transaction.set_rollback(True)
        a_minute_passes()
        assert notes.get_db_prep_value("y", connection)
    a_minute_passes()
    with monkeypatch.context() as patch:
        patch.setattr(KeyFingerprint._meta, "db_table", "away")
        Customer.objects.create(notes="y")


def test_a_damaged_canary_raises_wrong_key(rings: Any):
    Customer.objects.create(notes="x")
    KeyFingerprint.objects.filter(ring="default").update(canary="ob1.g.a.AAAA")
    rings()
    with pytest.raises(WrongKey, match="canary"):
        Customer.objects.create(notes="y")


def test_migrate_records_the_fingerprint_of_every_key(rings: Any):
    rings(default=[entry("b"), entry("a", "retired")])
    call_command("migrate", "django_outbox_encryption", verbosity=0)
    assert recorded() == {("default", "b"), ("default", "a"), ("index", "i1")}


def test_migrate_with_skip_checks_does_not_fail_on_wrong_keys(rings: Any):
    Customer.objects.create(notes="x")
    rings(default=[wrong_entry("a")], index=["nonsense"])
    call_command("migrate", "django_outbox_encryption", verbosity=0, skip_checks=True)
    assert ("default", "a") in recorded()


def test_concurrent_first_writes_record_one_fingerprint(database: Any):
    def write(number: int) -> None:
        try:
            with transaction.atomic():
                Customer.objects.create(notes=f"{number}")
        finally:
            connection.close()

    with ThreadPoolExecutor(6) as threads:
        list(threads.map(write, range(12)))
    assert KeyFingerprint.objects.filter(ring="default").count() == 1
    assert Customer.objects.count() == 12


@pytest.mark.usefixtures("sql")
def test_a_missing_fingerprint_table_raises_an_error_that_says_to_run_migrate(rings: Any):
    table = KeyFingerprint._meta.db_table
    KeyFingerprint._meta.db_table = "not_migrated"
    try:
        with pytest.raises(EncryptionError, match="Run migrate for django_outbox_encryption"):
            Customer.objects.create(notes="x")
    finally:
        KeyFingerprint._meta.db_table = table
