"""A query reads only the keys of the rows that it returns, and an import asks nothing for each row."""

from __future__ import annotations

import pytest
from django.db import connection, transaction
from django.db.models import Count, OuterRef, Prefetch, Subquery
from django.test.utils import CaptureQueriesContext

from django_outbox.encryption import Erased, stored_values
from django_outbox.encryption.erasure import reading
from django_outbox.encryption.exceptions import DecryptionFailed, UnknownKey
from django_outbox.encryption.models import SubjectKey
from tests.integration.encryption.conftest import put_stored, stored
from tests.integration.erasure.conftest import destroy_key, patient
from tests.integration.erasure.models import Patient, Visit
from tests.support.databases import on_every_database
from tests.support.plans import queries

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clinic")]

KEYS = SubjectKey._meta.db_table
ROWS = Patient.objects.order_by("pk")


@pytest.fixture
def patients(clinic):
    created = [patient(name) for name in ("Ada", "Bob", "Cy", "Di")]
    for each in created:
        Visit.objects.create(patient=each, notes=each.name)
    destroy_key(created[2])
    return created


def statements(read):
    with CaptureQueriesContext(connection) as captured:
        result = read()
    return result, [each["sql"] for each in captured if "SELECT" in each["sql"]]


def names(rows):
    return [each.name for each in rows]


@on_every_database
def test_a_page_reads_only_the_keys_of_its_own_rows(patients):
    key_ids = [stored(each, "name").split(".")[2] for each in patients]
    visits = Visit.objects.select_related("patient").order_by("pk")
    notes = Subquery(Visit.objects.filter(patient=OuterRef("uid")).values("notes")[:1])
    later = ROWS.filter(pk__gt=patients[0].pk)
    for read in (
        lambda: names(ROWS[1:3]),
        lambda: [each["name"] for each in ROWS.values()[1:3]],
        lambda: names(ROWS[1:3].iterator(chunk_size=1)),
        lambda: names(each.patient for each in visits[1:3]),
        lambda: names(later.distinct()[:2]),
        lambda: names(later.annotate(visits=Count("visit"))[:2]),
        lambda: names(Patient.objects.union(later.order_by()).order_by("id")[1:3]),
        lambda: [each.last for each in ROWS.annotate(last=notes)[1:3]],
        transaction.atomic()(lambda: names(ROWS.select_for_update()[1:3])),
    ):
        (readable, erased), (of_rows, of_keys) = statements(read)
        assert (readable, type(erased)) == ("Bob", Erased)
        assert KEYS not in of_rows
        assert [each in of_keys for each in key_ids] == [False, True, True, False]


@on_every_database
def test_raw_queries_and_sliced_prefetches_read_their_keys_in_batches(patients, monkeypatch):
    monkeypatch.setattr(reading, "_BATCH", 3)
    expected = ["Ada", "Bob", "", "Di"]
    raw = Patient.objects.raw("SELECT * FROM clinic_patient ORDER BY id")
    assert queries(lambda: names(raw)) == (expected, 3)
    newest = Prefetch("visit_set", Visit.objects.order_by("-pk")[:1], to_attr="newest")
    rows = ROWS.prefetch_related(newest)
    assert queries(lambda: [each.newest[0].notes for each in rows]) == (expected, 4)


def test_a_page_is_erased_as_soon_as_the_key_is(patients):
    assert names(ROWS[1:2]) == ["Bob"]
    destroy_key(patients[1])
    [bob] = ROWS[1:2]
    assert {type(each) for each in (bob.name, bob.email, bob.born)} == {Erased}


def test_a_page_notices_a_missing_key_and_needs_none_for_stored_values(patients):
    SubjectKey.objects.all().delete()
    with pytest.raises(UnknownKey):
        list(ROWS[1:2])
    with stored_values():
        assert queries(lambda: ROWS[1].name.raw) == (stored(patients[1], "name"), 1)


@on_every_database
def test_the_columns_of_a_person_share_one_subquery(patients):
    ada, [sql] = statements(ROWS.first)
    assert (ada.email, sql.count(KEYS)) == ("ada@example.com", 1)
    ROWS.update(email=None)
    assert queries(lambda: ROWS.values_list("email", "born")[0]) == ((None, ada.born), 1)


def test_a_column_with_another_persons_key_does_not_use_the_rows_key(patients):
    ada, bob, cy, _di = patients
    put_stored(ada, "born", stored(cy, "born"))
    put_stored(cy, "born", stored(bob, "born"))
    found = [(repr(name), type(born)) for name, born in ROWS.values_list("name", "born")]
    assert found[0] == ("'Ada'", Erased)
    assert found[2] == ("<erased>", type(bob.born))
    put_stored(ada, "born", stored(ada, "name"))
    with pytest.raises(DecryptionFailed):
        ROWS.first()


def test_an_import_into_an_empty_table_asks_nothing_for_each_row(monkeypatch):
    monkeypatch.setattr("django_outbox.encryption.compat.is_under_test", lambda: False)
    many = [Patient(name="P", email=f"p{number}@example.com") for number in range(50)]
    assert queries(lambda: Patient.objects.bulk_create(many))[1] < 25
    assert Patient.objects.get(email="p7@example.com").name == "P"
