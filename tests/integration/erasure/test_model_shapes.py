"""Views, unmanaged models and history tables neither block an erasure nor mislead it."""

from contextlib import contextmanager
from copy import copy
from uuid import uuid4

import pytest
from django.db import connection, models

from django_outbox.encryption import EncryptedTextField, Erased, erase, export_subject
from django_outbox.encryption.checks import _check_contexts
from django_outbox.encryption.erasure import columns
from django_outbox.encryption.exceptions import InvalidSubject
from tests.integration.erasure.columns import text_of, texts
from tests.integration.erasure.conftest import patient, refused, run, subject
from tests.integration.erasure.models import Patient
from tests.support.databases import on_every_database, on_postgresql

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clinic")]


@pytest.fixture
def unmanaged(clinic_app):
    """Return a function that adds an unmanaged model to the app, for one test."""

    def add(table, **fields):
        meta = type("Meta", (), {"app_label": "clinic", "managed": False, "db_table": table})
        return type("Shown", (models.Model,), {"__module__": __name__, "Meta": meta, **fields})

    yield add
    del clinic_app.models["shown"]
    clinic_app.apps.clear_cache()


@contextmanager
def view(query, kind="VIEW"):
    with connection.cursor() as cursor:
        cursor.execute(f"CREATE {kind} clinic_shown AS {query}")
    try:
        yield
    finally:
        with connection.cursor() as cursor:
            cursor.execute(f"DROP {kind} clinic_shown")


def members(define):
    member = define("Member", uid=models.UUIDField(default=uuid4), text=text_of("uid"))
    return member, member.objects.create(text="Ada"), member.objects.create(text="Bob")


def shown_fields(named=("member", "uid")):
    text = EncryptedTextField(context="clinic.member.text", subject=named)
    return {"uid": models.UUIDField(default=uuid4), "text": text}


@on_every_database
@pytest.mark.parametrize("named", [("member", "uid"), None])
def test_a_view_that_cannot_be_updated_is_erased_through_its_table(define, unmanaged, named):
    _, ada, _ = members(define)
    shown = unmanaged("clinic_shown", **shown_fields(named))
    assert list(_check_contexts()) == []
    with view("SELECT * FROM clinic_member UNION ALL SELECT * FROM clinic_member"):
        run("outbox_reencrypt", "clinic")
        assert "clinic.Member" in export_subject(("member", ada.uid))["data"]
        report = erase(("member", ada.uid))
        assert texts(shown) == ["", "", "Bob", "Bob"]
    assert report.erased == {"clinic.Member.text": 1}
    assert "clinic.Shown.text" not in report.not_reached


@on_postgresql
def test_the_report_names_a_materialised_view(define, unmanaged):
    _, ada, _ = members(define)
    shown = unmanaged("clinic_shown", **shown_fields())
    with view("SELECT * FROM clinic_member", "MATERIALIZED VIEW"):
        assert "refresh" in erase(("member", ada.uid)).not_reached["clinic.Shown.text"]
        assert texts(shown) == ["", "Bob"]


def test_a_second_model_of_a_table_does_not_take_values_from_their_persons(define, unmanaged):
    member, ada, _ = members(define)
    unmanaged("clinic_member", **shown_fields(None))
    run("outbox_reencrypt", "clinic")
    stored = models.ExpressionWrapper(models.F("text"), models.TextField())
    assert all(each.startswith("ob1.s.") for (each,) in member.objects.values_list(stored))
    erase(("member", ada.uid))
    assert texts(member) == ["", "Bob"]


def test_an_unmanaged_table_with_copies_is_erased_if_it_exists(define, unmanaged):
    _, ada, bob = members(define)
    unmanaged("clinic_shown", **shown_fields())
    assert erase(("member", ada.uid)).erased == {"clinic.Member.text": 1}
    with view("SELECT * FROM clinic_member", "TABLE"):
        assert erase(("member", bob.uid)).erased["clinic.Shown.text"] == 1


def test_foreign_keys_to_two_models_of_one_table_agree(define, unmanaged):
    member = define("Member")
    pair = define(
        "Pair",
        one=models.ForeignKey(member, models.CASCADE),
        two=models.ForeignKey(unmanaged("clinic_member"), models.CASCADE),
        of_one=text_of("one"),
        of_two=text_of("two"),
    )
    pk = member.objects.create().pk
    pair.objects.create(one_id=pk, two_id=pk, of_one="Ada", of_two="Ada")
    assert len(erase(("member", pk)).erased) == 2


def test_versions_may_share_an_id_that_a_constraint_makes_unique_elsewhere(define):
    unique = [models.UniqueConstraint(fields=["uid"], name="member_uid")]
    meta = type("Meta", (), {"app_label": "clinic", "constraints": unique})
    member = define("Member", Meta=meta, uid=models.UUIDField(default=uuid4), text=text_of("uid"))
    version = define("Version", uid=models.UUIDField(default=uuid4), text=text_of("uid"))
    ada = member.objects.create(text="Ada")
    version.objects.bulk_create(version(uid=ada.uid, text="Ada") for _ in range(2))
    assert erase(("member", ada.uid)).erased["clinic.Version.text"] == 2


@pytest.fixture
def past(define):
    """A history table of the patients, with copied fields as django-simple-history makes them."""
    return define(
        "Past",
        history_id=models.AutoField(primary_key=True),
        id=models.IntegerField(),
        uid=models.UUIDField(default=uuid4),
        name=copy(Patient._meta.get_field("name")),
    )


@on_every_database
def test_the_history_of_a_row_that_once_shared_the_id_is_kept(past):
    ada, bob = patient("Ada"), patient("Bob")
    past.objects.create(id=bob.pk, uid=ada.uid, name="Bob")
    refused(subject(ada), "history rows")
    past.objects.update(uid=bob.uid)
    run("outbox_reencrypt", "clinic.past.name")
    erase(subject(ada))
    assert past.objects.get().name == "Bob"


def test_an_impossible_id_is_explained_without_naming_a_history_table(past, monkeypatch):
    fields = [past._meta.get_field("name"), Patient._meta.get_field("name")]
    monkeypatch.setattr(columns, "subject_fields", lambda: fields)
    with pytest.raises(InvalidSubject, match=r"clinic\.Patient\.uid"):
        erase("patient:1")


def test_the_history_of_a_row_that_was_given_to_somebody_else_is_erased(past):
    former = uuid4()
    past.objects.create(id=patient("Bob").pk, uid=former, name="Ada")
    assert erase(("patient", former)).erased == {"clinic.Past.name": 1}


@on_every_database
def test_the_report_names_history_that_a_migration_gave_another_id(past):
    ada = patient("Ada")
    past.objects.create(id=ada.pk, name="Ada")
    assert "clinic.Past.uid" in erase(subject(ada)).not_reached
    past.objects.update(uid=ada.uid)
    assert "clinic.Past.uid" not in erase(subject(ada)).not_reached
    assert isinstance(past.objects.get().name, Erased)
