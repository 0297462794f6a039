"""A column that holds both plaintext and ciphertext, on its way in either direction."""

from datetime import UTC, date, datetime
from decimal import Decimal
from io import StringIO

import pytest
from django.core.checks import run_checks
from django.core.exceptions import ValidationError
from django.core.management import CommandError, call_command
from django.db import IntegrityError, connection, models, transaction
from django.test.utils import CaptureQueriesContext

from django_outbox import encryption
from django_outbox.encryption import rotation
from django_outbox.encryption.conversion import checks, samples, spellings
from django_outbox.encryption.conversion.decryption import DecryptingSource
from django_outbox.encryption.scanning.row_writer import RowWriter
from tests.encryptionapp.models import Customer, Everything
from tests.integration.encryption.conftest import entry, put_stored, stored
from tests.integration.encryption.history import CONTEXT, alter, cards, create, history, migrate
from tests.support.databases import on_every_database_and_mongodb

pytestmark = [
    pytest.mark.slow,
    on_every_database_and_mongodb,
    pytest.mark.usefixtures("closed_cursors"),
]

COLUMNS = [f"encryptionapp.customer.{name}" for name in ("tax_id", "surname", "notes")]


def run(name, *options, sources=("encryptionapp.customer",)):
    out = StringIO()
    call_command(f"outbox_{name}", *sources, *options, database="default", stdout=out, stderr=out)
    return out.getvalue()


def ids(messages):
    return [each.id.rpartition(".")[2] for each in messages]


def test_every_kind_of_write_stores_plaintext(rings):
    rows = [Customer.objects.create(notes="old") for _ in range(3)]
    rings(WRITE_PLAINTEXT=COLUMNS, ALLOW_PLAINTEXT=COLUMNS)
    Customer.objects.get(pk=rows[0].pk).save()
    Customer.objects.filter(pk=rows[1].pk).update(notes="new")
    Customer.objects.bulk_update([rows[2]], ["notes"])
    assert [stored(row, "notes") for row in rows] == ["old", "new", "old"]


def test_saving_a_stolen_token_does_not_decrypt_it(rings):
    token = stored(Customer.objects.create(notes="secret"), "notes")
    rings(WRITE_PLAINTEXT=COLUMNS)
    rows = [Customer.objects.create(notes=text) for text in (token, "ob1.x")]
    with pytest.raises(CommandError, match="2 values are left"):
        run("decrypt")
    assert [Customer.objects.get(pk=row.pk).notes for row in rows] == [token, "ob1.x"]


@pytest.mark.parametrize("setting", ["WRITE_PLAINTEXT", "ALLOW_PLAINTEXT"])
def test_lookups_apply_the_normalisers_to_both_forms(rings, setting):
    for model, name, saved, searched in [
        (Everything, "email", " Noor+1@Example.com\n", "noor+1@example.COM"),
        (Everything, "email", "Straße@\uff45xample.com", "STRAßE@example.com"),
        (Everything, "email", "E\u0301mile@example.com", "émile@example.com"),
        (Customer, "surname", "ILIK", "\u0131l\u0131k"),
        (Customer, "surname", "İpek" * 30, "ipek" * 30),
    ]:
        rings()
        rows = [model.objects.create(**{name: saved}) for _ in range(3)]
        put_stored(rows[1], name, saved)
        put_stored(rows[2], name, f"{saved}-")
        rings(**{setting: [model._meta.get_field(name).seal_context]})
        for lookup in ({f"{name}__iexact": searched}, {f"{name}__in": [searched, *"abcdefghijk"]}):
            assert set(model.objects.filter(**lookup)) == set(rows[:2])
            assert list(model.objects.exclude(**lookup)) == rows[2:]
        model.objects.all().delete()


@pytest.mark.parametrize("setting", ["WRITE_PLAINTEXT", "ALLOW_PLAINTEXT"])
def test_a_duplicate_of_either_form_is_refused(rings, setting):
    Customer.objects.create(tax_id="12-3")
    put_stored(Customer.objects.create(), "tax_id", "DE 45-6")
    rings(**{setting: COLUMNS})
    for taken in ("1 23", "4 56"):
        with pytest.raises(IntegrityError), transaction.atomic():
            Customer.objects.create(tax_id=taken)


@pytest.mark.parametrize("setting", ["WRITE_PLAINTEXT", "ALLOW_PLAINTEXT"])
def test_a_row_that_was_a_duplicate_in_plaintext_can_be_saved_unchanged(rings, setting):
    for text in ("12-3", "1-23", "4"):
        put_stored(Customer.objects.create(), "tax_id", text)
    rings(**{setting: COLUMNS})
    first, second, third = Customer.objects.order_by("pk")
    for name in ("Ada", "Grace"):
        first.name = name
        first.full_clean()
        first.save()
    assert Customer.objects.get(name="Grace").tax_id == "12-3"
    for row in (first, third):
        row.tax_id = second.tax_id
        with pytest.raises(IntegrityError), transaction.atomic():
            row.save()
    if setting == "ALLOW_PLAINTEXT":  # The first row now has the tag.
        with pytest.raises(ValidationError):
            second.full_clean()


def test_a_lookup_finds_a_value_that_is_decrypted_between_its_two_queries(rings, monkeypatch):
    row = Customer.objects.create(tax_id="12-3")
    stored_spellings = spellings.stored_spellings
    rings(WRITE_PLAINTEXT=COLUMNS)

    def then_decrypt(*arguments):
        found = stored_spellings(*arguments)
        put_stored(row, "tax_id", "12-3")
        return found

    monkeypatch.setattr(spellings, "stored_spellings", then_decrypt)
    assert Customer.objects.get(tax_id="123") == row


@pytest.mark.parametrize("listed", [[], COLUMNS])
def test_a_text_without_digits_does_not_find_a_blank_number(rings, listed):
    rings(WRITE_PLAINTEXT=listed)
    rows = Customer.objects
    blank, other = rows.create(tax_id=""), rows.create(tax_id="1")
    assert not rows.filter(tax_id="undefined").exists()
    assert rows.exclude(tax_id="undefined").count() == 2
    assert rows.get(tax_id__in=iter(["undefined", "1"])) == other
    assert rows.get(tax_id="") == rows.get(tax_id__in=["undefined", ""]) == blank
    with pytest.raises(ValidationError):  # The unique index still treats the two as equal.
        Customer(tax_id="-").full_clean()
    rows.filter(pk=blank.pk).update(tax_id="-")
    assert rows.get(tax_id="-") == blank


@pytest.mark.parametrize("listed", [[], COLUMNS])
@pytest.mark.parametrize("value", [" \t ", "?"])
def test_a_text_without_digits_does_not_find_another_such_text(rings, listed, value):
    rings(WRITE_PLAINTEXT=listed)
    rows = Customer.objects
    row, other = rows.create(tax_id=value), rows.create(tax_id="1")
    assert rows.get(tax_id__in=["undefined", "tbd", "1"]) == other
    assert rows.exclude(tax_id="undefined").count() == 2
    assert rows.get(tax_id=value.upper()) == row


@pytest.mark.parametrize(
    ("name", "setting"), [("reencrypt", "ALLOW_PLAINTEXT"), ("decrypt", "WRITE_PLAINTEXT")]
)
def test_a_damaged_token_is_reported_and_left_alone(rings, name, setting):
    token = stored(Customer.objects.create(surname="Lovelace"), "surname")
    texts = [f"{token}\nCalled.", f"{token}x", f"Dr {token}", token.upper(), token[:-3], token[:30]]
    rows = [Customer.objects.create() for _ in texts]
    for row, text in zip(rows, texts, strict=True):
        put_stored(row, "surname", text)
    rings(**{setting: COLUMNS})
    with pytest.raises(CommandError, match="6 values are left"):
        run(name)
    assert [stored(row, "surname") for row in rows] == texts


@pytest.mark.parametrize("length", [8, 9, 11])
def test_a_token_that_was_cut_off_near_its_start_is_reported(rings, length):
    row = Customer.objects.create(notes="Latex.")
    put_stored(row, "notes", stored(row, "notes")[:length])
    rings(ALLOW_PLAINTEXT=COLUMNS)
    with pytest.raises(CommandError, match="1 value is left"):
        run("reencrypt")


@pytest.mark.parametrize(
    "text",
    [
        "jacob1.s.miller@example.com",
        "bob1.g.smith.jones@example.com",
        "jacob1.s.miller",
        "Write to jacob1.s.miller@example.com today.",
    ],
)
def test_an_address_that_resembles_the_start_of_a_token_is_encrypted(rings, text):
    row = Customer.objects.create()
    put_stored(row, "notes", text)
    rings(ALLOW_PLAINTEXT=COLUMNS)
    run("reencrypt")
    rings(ALLOW_PLAINTEXT=[])
    assert Customer.objects.get().notes == text


def test_text_after_a_token_is_reported_without_any_setting():
    row = Customer.objects.create(notes="Latex.")
    put_stored(row, "notes", stored(row, "notes") + " Called.")
    with pytest.raises(CommandError, match="1 value is left"):
        run("reencrypt")


def test_a_key_rotation_keeps_the_plaintext_that_old_code_needs(rings):
    encrypted = Customer.objects.create(notes="one")
    rings(default=[entry("b"), entry("a", "retired")], WRITE_PLAINTEXT=COLUMNS)
    plain = Customer.objects.create(notes="two")
    assert "WRITE_PLAINTEXT" in run("reencrypt", sources=())
    with pytest.raises(CommandError, match="WRITE_PLAINTEXT"):
        run("reencrypt")
    assert stored(encrypted, "notes").startswith("ob1.g.b.")
    assert stored(plain, "notes") == "two"


def test_decrypting_needs_its_phase_and_a_dry_run_writes_nothing(rings):
    row = Customer.objects.create(notes="one")
    rings(ALLOW_PLAINTEXT=COLUMNS)
    with pytest.raises(CommandError, match="WRITE_PLAINTEXT"):
        run("decrypt")
    rings(WRITE_PLAINTEXT=COLUMNS)
    assert "1 would be decrypted" in run("decrypt", "--dry-run")
    assert stored(row, "notes").startswith("ob1.")


def test_decrypting_resumes_shows_progress_and_keeps_a_concurrent_write(rings, monkeypatch):
    rows = [Customer.objects.create(tax_id=f"{n}", notes="old") for n in range(3)]
    rings(WRITE_PLAINTEXT=COLUMNS)
    write = RowWriter.write

    def race_and_stop(writer):
        put_stored(rows[0], "tax_id", "7")
        write(writer)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(RowWriter, "write", race_and_stop)
        with pytest.raises(KeyboardInterrupt):
            run("decrypt", "--batch-size=2")
    monkeypatch.setattr("django_outbox.encryption.management.rewriting._LINE_EVERY", 2)
    printed = run("decrypt")
    assert "2 values so far" in printed
    assert "notes (default): 2 decrypted, 0 left" in printed
    assert [stored(row, "tax_id") + stored(row, "notes") for row in rows] == [
        "7old",
        "1old",
        "2old",
    ]


@pytest.mark.usefixtures("sql")
def test_one_statement_converts_all_columns_of_a_row(rings):
    Customer.objects.create(tax_id="1", surname="Lovelace", notes="one")
    for name, setting in (("decrypt", "WRITE_PLAINTEXT"), ("reencrypt", "ALLOW_PLAINTEXT")):
        rings(**{setting: COLUMNS})
        with CaptureQueriesContext(connection) as queries:
            assert run(name).count("): 1 ") == 3
        updates = [each["sql"] for each in queries if each["sql"].startswith("UPDATE")]
        assert sum(Customer._meta.db_table in sql for sql in updates) == 1


def test_a_duplicate_does_not_keep_the_other_columns_of_its_row_in_plaintext(rings):
    Customer.objects.create(tax_id="1")
    row = Customer.objects.create()
    put_stored(row, "tax_id", "1")
    put_stored(row, "notes", "one")
    rings(ALLOW_PLAINTEXT=COLUMNS)
    with pytest.raises(CommandError, match="1 value is left"):
        run("reencrypt")
    assert stored(row, "notes").startswith("ob1.")


@pytest.mark.usefixtures("sql")
@pytest.mark.parametrize(
    ("kind", "value"),
    [
        ("Boolean", False),
        ("Integer", -7),
        ("Decimal", Decimal("1.50")),
        ("Date", date(2020, 1, 2)),
        ("DateTime", datetime(2020, 1, 2, 3, 4, 5, 600, UTC)),
        ("JSON", {"a": ["é", None]}),
    ],
)
def test_a_column_that_is_not_text_gets_its_type_and_its_values_back(rings, kind, value):
    options = {"max_digits": 5, "decimal_places": 2} if kind == "Decimal" else {}
    plain = getattr(models, f"{kind}Field")(**options)
    with history(create(plain), alter(getattr(encryption, f"Encrypted{kind}Field")(**options))):
        migrate(1)
        cards(1).create(value=value)
        migrate(2)
        field = cards(2).model._meta.get_field("value")
        rings(ALLOW_PLAINTEXT=[CONTEXT])
        assert rotation.reencrypt(rotation.FieldSource(field), rotation.Task()).changed == 1
        rings(WRITE_PLAINTEXT=[CONTEXT])
        assert rotation.reencrypt(DecryptingSource(field), rotation.Task()).changed == 1
        assert cards(2).get().value == value
        migrate(1)
        assert (cards(1).get() if kind == "JSON" else cards(1).get(value=value)).value == value


def test_the_setting_is_checked_and_a_deployment_is_warned_of_it(rings):
    rings(WRITE_PLAINTEXT=["encryptionapp.customer.note", "encryptionapp.everything.binary"])
    assert ids(checks.check_setting()) == ["E027", "E036"]
    rings(WRITE_PLAINTEXT=COLUMNS)
    for deploy in (False, True):
        found = run_checks(tags=["security"], include_deployment_checks=deploy)
        assert ("django_outbox_encryption.W006" in [each.id for each in found]) is deploy


def test_the_warning_for_a_deployment_names_the_lookups_that_remain(rings):
    rings(WRITE_PLAINTEXT=["encryptionapp.customer.notes", "encryptionapp.customer.tax_id"])
    notes, tax_id = (each.msg for each in checks.check_deployment())
    assert "sorting" in notes
    assert notes.endswith("other than isnull.")
    assert tax_id.endswith("other than isnull, exact, in.")


def test_plaintext_that_no_setting_allows_is_searched_for_at_both_ends(rings, monkeypatch):
    monkeypatch.setattr(samples, "ROWS", 1)
    rows = [Customer.objects.create() for _ in range(3)]
    for row, name in zip(rows, ("tax_id", "surname", "notes"), strict=True):
        put_stored(row, name, "1")
    assert [each.obj.name for each in checks.check_plaintext(["default"])] == ["tax_id", "notes"]
    rings(WRITE_PLAINTEXT=COLUMNS[:1], ALLOW_PLAINTEXT=COLUMNS[1:])
    assert checks.check_plaintext(["default"]) == []
