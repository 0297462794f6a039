"""Lookups and unique indexes stay right, or refuse, while indexes and index keys change."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor, wait
from decimal import Decimal
from threading import Event

import pytest
from django.core import serializers
from django.core.management import CommandError
from django.db import IntegrityError, connection, migrations, transaction
from django.db.models import F
from django.db.models.functions import Now

from django_outbox.encryption import (
    BlindIndexField,
    EncryptedCharField,
    EncryptedDecimalField,
    IndexIncomplete,
    compat,
    rotation,
    stored_values,
    untagged,
)
from django_outbox.encryption.guards.ordering import orders_by_encrypted
from django_outbox.encryption.indexing import building, records, state
from django_outbox.encryption.indexing.building import Build
from django_outbox.encryption.models import IndexRecord
from tests.encryptionapp.models import Branch, Customer
from tests.integration.encryption.conftest import entry, put_stored, stored
from tests.integration.encryption.history import cards, create, history, migrate
from tests.support.databases import on_every_database, on_postgresql_and_mysql

TAX_ID = Customer._meta.get_field("tax_id")
ROTATING = [entry("i2"), entry("i1", "retired")]
CREATE = create(EncryptedCharField(max_length=20))
ADD = [migrations.AddField("Card", "index", BlindIndexField("value", unique=True))]
FOLD = [
    migrations.AlterField(
        "Card", "index", BlindIndexField("value", normalisers=["casefold"], unique=True)
    )
]


def reindex(field):
    return rotation.reencrypt(rotation.FieldSource(field), rotation.Task(index=True))


def start_switching(field):
    """Leave the record as a killed ``outbox_reencrypt --index`` does."""
    Build(field, "default").begin()


def in_own_connection(work):
    try:
        return work()
    finally:
        connection.close()


# Indexes are added and changed.


@on_every_database
def test_code_without_the_new_index_tags_its_values(database):
    with history(CREATE, ADD):
        migrate(1)
        cards(1).create(value="before")
        migrate(2)
        cards(1).create(value="after")
        assert cards(2).filter(index__isnull=False, value__in=["before", "after"]).count() == 2
        with pytest.raises(IntegrityError), transaction.atomic():
            cards(1).create(value="before")


@on_every_database
def test_a_value_from_a_process_that_has_not_noticed_the_index_is_found_and_unique(database):
    with history(CREATE, ADD):
        migrate(1)
        row = cards(1).create(value="late")
        untagged_text = stored(row, "value")
        migrate(2)
        current = cards(2)
        assert current.filter(value="late").count() == 1
        put_stored(row, "value", untagged_text)
        assert current.filter(value="late").count() == 1
        assert current.exclude(value="other").count() == 1
        with pytest.raises(IntegrityError), transaction.atomic():
            current.create(value="late")


@on_every_database
@pytest.mark.parametrize("steps", [2, 3], ids=["added", "changed"])
def test_a_large_table_is_refused_until_the_command_has_run(database, monkeypatch, steps):
    monkeypatch.setattr(untagged, "LIMIT", 1)
    with history(CREATE, ADD, FOLD):
        migrate(steps - 1)
        for value in ("Ada", "Ben", "Cem"):
            cards(steps - 1).create(value=value)
        assert "outbox_reencrypt --index" in migrate(steps)
        with pytest.raises(IndexIncomplete, match="outbox_reencrypt --index"):
            cards(steps).filter(value="Ada").exists()
        assert reindex(cards(steps).model._meta.get_field("value")).left == 0
        assert cards(steps).filter(value="Ada").exists()


@on_every_database
def test_code_with_the_former_normalisers_writes_the_new_tags_and_refuses_lookups(database):
    with history(CREATE, ADD, FOLD):
        migrate(2)
        cards(2).create(value="Ada")
        migrate(3)
        cards(2).create(value="Ben")
        assert cards(3).filter(value__in=["ada", "ben"]).count() == 2
        with pytest.raises(IndexIncomplete):
            cards(2).filter(value="Ben").exists()


@on_every_database
def test_a_migration_can_index_a_large_table_by_saving_its_rows(database, monkeypatch):
    def save_all(apps, editor):
        for row in apps.get_model(cards(1).model._meta.label).objects.all():
            row.save()

    monkeypatch.setattr(untagged, "LIMIT", 1)
    with history(CREATE, ADD, [migrations.RunPython(save_all, migrations.RunPython.noop)]):
        migrate(1)
        for value in ("Ada", "Ben", "Cem"):
            cards(1).create(value=value)
        assert "Warning" not in migrate(3)
        assert cards(3).filter(value="Ben").exists()


@on_every_database
def test_a_new_database_can_be_seeded_before_and_after_an_index_changes(database):
    def seed(value):
        def run(apps, editor):
            apps.get_model("encryptionapp", "Card").objects.get_or_create(value=value)

        return [migrations.RunPython(run, migrations.RunPython.noop)]

    with history(CREATE, ADD, seed("Ada"), FOLD, seed("ADA"), seed("Ben")):
        assert "Warning" not in migrate(6)
        assert sorted(cards(6).values_list("value", flat=True)) == ["Ada", "Ben"]


def with_normaliser(operation, normaliser, name):
    index = BlindIndexField("value", normalisers=[normaliser], index_name=name, unique=True)
    return [operation("Card", "index", index)]


def versions(name):
    """Return a history in which an index gets version 2 in step 3, and version 1 again in step 4."""
    return history(
        CREATE,
        with_normaliser(migrations.AddField, "email@1", name),
        with_normaliser(migrations.AlterField, "email@2", name),
        with_normaliser(migrations.AlterField, "email@1", name),
    )


named_or_not = pytest.mark.parametrize(("name", "path"), [(None, "value"), ("all", "value__all")])


@on_every_database
@named_or_not
@pytest.mark.parametrize("is_upgrade", [False, True])
def test_a_new_version_rewrites_only_the_values_whose_tags_differ(
    database, monkeypatch, name, path, is_upgrade
):
    monkeypatch.setattr(untagged, "LIMIT", 1)
    other = "Cem" if is_upgrade else "Weiß"
    with versions(name):
        migrate(2)
        rows = [cards(2).create(value=value) for value in ("Ada", "Ben", other)]
        before = stored(rows[0], "value")
        if is_upgrade:
            IndexRecord.objects.all().delete()
        assert "Warning" not in migrate(3)
        assert stored(rows[0], "value") == before
        assert cards(3).filter(**{f"{path}__in": ["ada", other]}).count() == 2
        assert not cards(3).filter(**{path: "weiss"}).exists()


@on_every_database
@named_or_not
@pytest.mark.parametrize("steps", [3, 4], ids=["command", "former normalisers"])
def test_an_upgrade_keeps_the_tags_that_earlier_processes_search_for(
    database, monkeypatch, name, path, steps
):
    monkeypatch.setattr(untagged, "LIMIT", 1)
    with versions(name):
        migrate(2)
        rows = [cards(2).create(value=value) for value in ("Weiß", "Ada", "Ben")]
        before = stored(rows[0], "value")
        IndexRecord.objects.all().delete()
        for _ in range(2):
            with pytest.raises(CommandError, match=r"Card\.index"):
                migrate(3)
        assert stored(rows[0], "value") == before
        with pytest.raises(IndexIncomplete):
            cards(3).filter(**{path: "Weiß"}).exists()
        if steps == 3:
            reindex(cards(3).model._meta.get_field("value"))
        migrate(steps)
        assert cards(steps).filter(**{path: "Weiß"}).exists()


@on_every_database
def test_an_index_that_returns_with_another_version_does_not_trust_its_former_tags(database):
    first = with_normaliser(migrations.AddField, "email@1", "all")
    second = with_normaliser(migrations.AddField, "email@2", "all")
    with history(CREATE, first, [migrations.RemoveField("Card", "index")], second):
        migrate(2)
        cards(2).create(value="Weiß")
        migrate(3)
        migrate(4)
        assert cards(4).filter(value__all="Weiß").exists()


@on_every_database
def test_an_incomplete_unique_index_allows_only_writes_that_keep_the_value(database, monkeypatch):
    monkeypatch.setattr(untagged, "LIMIT", 1)
    with history(CREATE, ADD):
        migrate(1)
        for value in ("Ada", "Ben", "Cem", "Dua"):
            cards(1).create(value=value)
        migrate(2)
        monkeypatch.setattr(compat, "is_historical", lambda model: False)
        row = cards(2).earliest("pk")
        row.save()
        row.value = "Ben"
        with pytest.raises(IndexIncomplete):
            row.save()


def test_a_request_to_sort_by_a_blind_index_counts_as_one_for_its_field():
    rows = Customer.objects.annotate(tag=F("tax_id_index"))
    assert orders_by_encrypted(rows, "-tax_id_index")
    assert orders_by_encrypted(rows, "tag")


@on_every_database
def test_values_that_new_normalisers_make_duplicates_are_all_found(database):
    with history(CREATE, ADD, FOLD):
        migrate(2)
        for value in ("Ada", "ADA"):
            cards(2).create(value=value)
        assert "are duplicates in a unique index" in migrate(3)
        assert cards(3).filter(value="ada").count() == 2


@on_every_database
def test_an_index_finds_numbers_that_were_stored_with_other_decimal_places(database):
    more = migrations.AlterField(
        "Card", "value", EncryptedDecimalField(max_digits=6, decimal_places=3)
    )
    with history(create(EncryptedDecimalField(max_digits=6, decimal_places=2)), [more], ADD):
        migrate(1)
        cards(1).create(value=Decimal("1.5"))
        migrate(3)
        assert cards(3).filter(value=Decimal("1.5"), index__isnull=False).count() == 1


def test_a_lookup_does_not_round_its_number(database):
    with history(create(EncryptedDecimalField(max_digits=6, decimal_places=2)), ADD):
        migrate(2)
        rows = cards(2)
        rows.create(value=Decimal("1.096"))
        for other in (Decimal("1.096"), "1.104", Decimal("12345678"), Decimal("Infinity")):
            assert not rows.filter(value=other).exists()
        for equal in (Decimal("1.100"), "1.1", 1.1):
            assert rows.filter(value=equal).exists()
        # A duplicate is decided by the value that would be stored.
        assert rows.filter(rows.model._meta.get_field("index").equal_to("1.104")).exists()


@on_every_database
def test_plaintext_that_no_setting_allows_makes_lookups_and_equal_writes_refuse(database):
    row = Customer.objects.create()
    put_stored(row, "tax_id", "4711")
    with pytest.raises(IndexIncomplete, match="ALLOW_PLAINTEXT"):
        Customer.objects.filter(tax_id="4711").exists()
    with pytest.raises(IndexIncomplete):
        Customer.objects.create(tax_id="4711")


@on_every_database
def test_a_dump_from_before_a_rotation_gets_the_current_tags(database, rings):
    Customer.objects.create(tax_id="4711")
    with stored_values():
        dump = serializers.serialize("json", Customer.objects.all())
    rings(index=ROTATING)
    reindex(TAX_ID)
    rings(index=[entry("i2")])
    with stored_values():
        for each in serializers.deserialize("json", dump):
            each.save()
    assert Customer.objects.filter(tax_id="4711").exists()


@on_every_database
def test_a_lookup_in_a_complete_index_is_one_query(
    database, monkeypatch, django_assert_num_queries
):
    Customer.objects.create(tax_id="4711")
    reindex(TAX_ID)
    monkeypatch.setattr(compat, "is_under_test", lambda: False)
    monkeypatch.setattr(state, "REMEMBERED_FOR", 3600)
    Customer.objects.get(tax_id="4711")
    with django_assert_num_queries(1):
        Customer.objects.get(tax_id="4711")


# Keys change.


@on_every_database
@pytest.mark.parametrize("others", [[], [entry("i1", "disabled")]], ids=["removed", "disabled"])
def test_tags_of_an_unusable_key_make_lookups_and_writes_refuse(database, rings, others):
    Customer.objects.create(tax_id="4711")
    rings(index=[entry("i2"), *others])
    with pytest.raises(IndexIncomplete, match="'i1'"):
        Customer.objects.filter(tax_id="4711").exists()
    with pytest.raises(IndexIncomplete, match="'i1'"):
        Customer.objects.create(tax_id="4711")
    assert reindex(TAX_ID).left == 0
    assert Customer.objects.filter(tax_id="4711").exists()


@on_every_database
def test_a_process_without_the_new_key_works_until_the_command_has_run(database, rings):
    Customer.objects.create(tax_id="1")
    rings(index=ROTATING)
    Customer.objects.create(tax_id="2")
    rings()
    assert Customer.objects.filter(tax_id="2").exists()
    rings(index=ROTATING)
    reindex(TAX_ID)
    rings()
    with pytest.raises(IndexIncomplete, match="'i2'"):
        Customer.objects.filter(tax_id="2").exists()


@on_every_database
def test_the_command_waits_for_other_processes_before_it_uses_a_new_key(
    database, rings, monkeypatch
):
    row = Customer.objects.create(tax_id="1")
    rings(index=ROTATING)
    while_waiting = []
    monkeypatch.setattr(compat, "is_under_test", lambda: False)
    monkeypatch.setattr(
        building, "sleep", lambda _: while_waiting.append(stored(row, "tax_id")[:2])
    )
    reindex(TAX_ID)
    assert while_waiting == ["i1"]
    assert stored(row, "tax_id").startswith("i2:")


WRITES = {
    "create": lambda row: Customer.objects.create(tax_id="1"),
    "bulk_create": lambda row: Customer.objects.bulk_create([Customer(tax_id="1")]),
    "update": lambda row: Customer.objects.filter(pk=row.pk).update(tax_id="1"),
    "bulk_update": lambda row: Customer.objects.bulk_update(
        [Customer(row.pk, tax_id="1")], ["tax_id"]
    ),
}


@on_every_database
@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
@pytest.mark.parametrize("change", ["rotation", "ALLOW_PLAINTEXT", "WRITE_PLAINTEXT"])
def test_no_write_makes_a_duplicate_during_a_change(database, rings, change, write):
    taken = Customer.objects.create(tax_id="1")
    row = Customer.objects.create(tax_id="2")
    if change == "rotation":
        rings(index=ROTATING)
        start_switching(TAX_ID)
    else:
        put_stored(taken, "tax_id", "-1")
        rings(**{change: [TAX_ID.seal_context]})
    with pytest.raises(IntegrityError):
        write(row)
    assert Customer.objects.get(tax_id="1") == taken


@on_every_database
def test_an_update_of_a_constraints_plain_column_makes_no_duplicate(database, rings):
    Branch.objects.create(tenant="a", account="1")
    rings(index=ROTATING)
    start_switching(Branch._meta.get_field("account"))
    Branch.objects.create(tenant="c", account="2")
    rings(index=[entry("i1"), entry("i2", "retired")])
    start_switching(Branch._meta.get_field("account"))
    moved = Branch.objects.create(tenant="b", account="2")
    with pytest.raises(IntegrityError):
        Branch.objects.filter(pk=moved.pk).update(tenant="c")


@on_postgresql_and_mysql
def test_the_key_is_not_switched_beside_an_uncommitted_insert(database, rings):
    Customer.objects.create(tax_id="1")
    reindex(TAX_ID)
    rings(index=ROTATING)

    def switch_and_insert():
        start_switching(TAX_ID)
        Customer.objects.create(tax_id="2")

    with ThreadPoolExecutor() as pool:
        with transaction.atomic():
            Customer.objects.create(tax_id="2")
            other = pool.submit(in_own_connection, switch_and_insert)
            wait([other], timeout=0.3)
        assert isinstance(other.exception(), IntegrityError)


@on_postgresql_and_mysql
def test_the_command_lets_others_write_while_it_waits_for_a_transaction(
    database, rings, monkeypatch, capsys
):
    Customer.objects.create(tax_id="1")
    reindex(TAX_ID)
    rings(index=ROTATING)
    Customer.objects.create(tax_id="4")  # This stores the fingerprint of the new key.
    holding, may_commit, written_at = Event(), Event(), []

    def hold():
        with transaction.atomic():
            Customer.objects.create(tax_id="2")
            holding.set()
            may_commit.wait(30)

    def write(_):
        created = Customer.objects.create(tax_id=f"3{len(written_at)}")
        written_at.append(Customer.objects.values_list(Now(), flat=True).get(pk=created.pk))
        if len(written_at) == 2:
            may_commit.set()
            holder.result()

    monkeypatch.setattr(records, "sleep", write)
    with ThreadPoolExecutor() as pool:
        holder = pool.submit(in_own_connection, hold)
        assert holding.wait(30)
        Build(TAX_ID, "default").announce()
    assert "encryptionapp_customer.tax_id" in capsys.readouterr().err
    record = IndexRecord.objects.get(table=Customer._meta.db_table, column="tax_id")
    assert record.changed_at >= written_at[-1]


@on_postgresql_and_mysql
def test_an_update_waits_for_a_row_whose_tag_is_being_renewed(database, rings):
    Customer.objects.bulk_create(Customer(tax_id=str(number)) for number in range(200))
    rings(index=[entry("a2"), entry("i1", "retired")])  # The new tags sort before the old ones.
    start_switching(TAX_ID)
    rows = Customer.objects.filter(tax_id="77")
    with ThreadPoolExecutor() as pool:
        with transaction.atomic():
            locked = rows.select_for_update().get()
            other = pool.submit(in_own_connection, lambda: rows.update(name=F("name")))
            wait([other], timeout=0.3)
            locked.save()
        assert other.result() == 1
