"""Damaged, moved, clear and keyless values: an error that says where, and nothing lost."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any

import pytest
from django import forms
from django.contrib.admin.widgets import AdminSplitDateTime
from django.core import serializers
from django.core.exceptions import ValidationError
from django.db import connection, models
from django.forms import SplitDateTimeField, modelform_factory, modelformset_factory
from django.template import Context, Template
from django.test.utils import isolate_apps

from django_outbox.encryption import EncryptedCharField, Undecryptable
from django_outbox.encryption.exceptions import (
    DecryptionFailed,
    EncryptionError,
    KeyDestroyed,
    KeyDisabled,
    KeyringError,
    PlaintextFound,
    UnknownKey,
)
from django_outbox.encryption.masking import MASK
from django_outbox.encryption.rotation import FieldSource, Task, reencrypt
from tests.encryptionapp.models import Customer, Everything, Legacy
from tests.integration.encryption.conftest import entry, put_stored, stored, wrong_entry
from tests.support.databases import on_every_database_and_mongodb

pytestmark = [
    pytest.mark.slow,
    on_every_database_and_mongodb,
    pytest.mark.usefixtures("closed_cursors"),
]

SECRET = "98765432109"


def damage(row: Customer, how: str) -> str:
    """Change what stands in the column of ``tax_id``; returns what stands there now."""
    raw = stored(row, "tax_id") or ""
    other = Customer.objects.create(tax_id="5", notes=SECRET)
    changed = {
        "a character changed": raw[:-1] + ("A" if raw[-1] != "A" else "B"),
        "cut off": raw[:-7],
        "the beginning alone": raw[:50],
        "longer": raw + "AAAA",
        "the tag of another value": f"i1:{'0a' * 16}|{raw.partition('|')[2]}",
        "the token of another column": stored(other, "notes") or "",
        "another form": raw.replace("ob1.g.", "ob2.g."),
        "clear": SECRET,
        "clear and empty": "",
    }[how]
    put_stored(row, "tax_id", changed)
    return changed


def error_of(read: Callable[[], Any], kind: type[EncryptionError]) -> EncryptionError:
    """What reading raises, without the traceback: that would hold a half-read cursor."""
    try:
        read()
    except kind as error:
        return error.with_traceback(None)
    raise AssertionError("read without an error")


WAYS = [
    "a character changed",
    "cut off",
    "the beginning alone",
    "longer",
    "the tag of another value",
    "the token of another column",
    "another form",
]


@pytest.mark.parametrize("how", [*WAYS, "clear", "clear and empty"])
def test_reading_a_bad_value_raises_an_error_with_model_field_and_pk_but_not_the_value(how: str):
    row = Customer.objects.create(tax_id=SECRET, name="n")
    changed = damage(row, how)
    error = PlaintextFound if how.startswith("clear") else DecryptionFailed
    for read in (
        lambda: Customer.objects.get(pk=row.pk),
        lambda: list(Customer.objects.filter(pk=row.pk).values("tax_id")),
        lambda: list(Customer.objects.filter(pk=row.pk).values_list("tax_id")),
        lambda: row.refresh_from_db(),
        lambda: list(Customer.objects.filter(name="n")),
    ):
        raised = error_of(read, error)
        assert raised.place == "encryptionapp.customer.tax_id"
        assert raised.pk == row.pk
        assert f"pk {row.pk}" in str(raised)
        assert SECRET not in str(raised)
        assert not changed or changed not in str(raised)
        assert raised.__cause__ is None
    assert Customer.objects.only("name").get(pk=row.pk).name == "n"
    assert stored(row, "tax_id") == changed


@pytest.mark.parametrize(
    ("state", "error"),
    [(None, UnknownKey), ("disabled", KeyDisabled), ("destroyed", KeyDestroyed)],
)
def test_the_error_for_an_unknown_disabled_or_destroyed_key_names_the_key_and_the_row(
    state: str | None, error: type[EncryptionError], rings: Any
):
    row = Customer.objects.create(tax_id=SECRET)
    before = stored(row, "tax_id")
    rings(default=[entry("b"), *([entry("a", state)] if state else [])])
    with pytest.raises(error) as caught:
        Customer.objects.get()
    assert caught.value.kid == "a"
    assert caught.value.pk == row.pk
    Customer.objects.update(name="written beside it")
    assert stored(row, "tax_id") == before
    rings(default=[entry("b"), entry("a", "retired")])
    assert Customer.objects.get().tax_id == SECRET


def test_a_different_key_with_the_same_id_fails_to_decrypt(rings: Any):
    Customer.objects.create(tax_id=SECRET)
    rings(default=[wrong_entry("a")])
    with pytest.raises(DecryptionFailed):
        Customer.objects.get()


@pytest.mark.parametrize("how", [*WAYS, "clear"])
def test_a_sentinel_shows_a_mask_and_saves_back_unchanged(how: str, rings: Any, caplog: Any):
    row = Customer.objects.create(tax_id=SECRET, name="n")
    changed = damage(row, how)
    rings(ON_ERROR="sentinel")
    read = Customer.objects.get(pk=row.pk)
    assert isinstance(read.tax_id, Undecryptable)
    assert str(read.tax_id) == MASK
    assert "encryptionapp.customer.tax_id" in read.tax_id.reason
    assert Customer.objects.filter(pk=row.pk).values_list("tax_id", flat=True)[0] == read.tax_id
    read.name = "new name"
    read.full_clean()
    read.save()
    assert stored(row, "tax_id") == changed
    Customer.objects.bulk_update([read], ["tax_id", "name"])
    assert stored(row, "tax_id") == changed
    Customer.objects.filter(pk=row.pk).update(tax_id=read.tax_id)
    assert stored(row, "tax_id") == changed
    assert Customer.objects.get(name="new name").pk == row.pk
    assert SECRET not in caplog.text
    assert "unreadable value" in caplog.text


@pytest.mark.parametrize("broken", ["", "nonsense"])
def test_a_broken_keyring_raises_even_in_sentinel_mode(broken: str, settings: Any):
    Customer.objects.create(tax_id=SECRET)
    keyrings = {**settings.OUTBOX_ENCRYPTION["KEYRINGS"], "default": broken}
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": keyrings, "ON_ERROR": "sentinel"}
    with pytest.raises(KeyringError, match="default"):
        Customer.objects.get()


def test_a_sentinel_cannot_be_written_to_another_encrypted_field(rings: Any):
    row = Customer.objects.create(tax_id=SECRET)
    damage(row, "cut off")
    rings(ON_ERROR="sentinel")
    read = Customer.objects.get(pk=row.pk)
    with pytest.raises(DecryptionFailed, match=r"tax_id.*written"):
        Customer.objects.update(notes=read.tax_id)


def test_a_form_keeps_an_unreadable_value_and_takes_a_new_one(rings: Any):
    row = Customer.objects.create(tax_id=SECRET, name="n")
    changed = damage(row, "cut off")
    rings(ON_ERROR="sentinel")
    form_class = modelform_factory(Customer, fields=["name", "tax_id"])
    read = Customer.objects.get(pk=row.pk)
    html = form_class(instance=read).as_p()
    assert MASK in html
    assert changed[:40] not in html
    form = form_class({"name": "new", "tax_id": MASK}, instance=read)
    assert form.is_valid(), form.errors
    form.save()
    assert stored(row, "tax_id") == changed
    form = form_class({"name": "new", "tax_id": "777"}, instance=Customer.objects.get(pk=row.pk))
    form.save()
    assert Customer.objects.get(pk=row.pk).tax_id == "777"


def test_a_formset_does_not_treat_two_unreadable_values_as_duplicates(rings: Any):
    """``tax_id`` is unique, and both of its masks come back: from inlines, or a list that can be edited."""
    rows = [Customer.objects.create(tax_id=str(number)) for number in range(2)]
    before = [stored(row, "tax_id") for row in rows]
    rings(default=[entry("b")], ON_ERROR="sentinel")
    formset_class = modelformset_factory(Customer, fields=["name", "tax_id"], extra=0)
    sent: dict[str, Any] = {"form-TOTAL_FORMS": 2, "form-INITIAL_FORMS": 2}
    for number, row in enumerate(rows):
        given = {"id": row.pk, "name": "new", "tax_id": MASK}
        sent |= {f"form-{number}-{name}": value for name, value in given.items()}
    formset = formset_class(sent, queryset=Customer.objects.order_by("pk"))
    assert formset.is_valid(), formset.non_form_errors()
    formset.save()
    assert [stored(row, "tax_id") for row in rows] == before
    assert Customer.objects.filter(name="new").count() == 2


def test_a_form_masks_unreadable_values_of_every_type_and_saves_them_unchanged(rings: Any):
    """A checkbox, a number input or a split time would post a value of its own."""
    values = {"email": "a@b.tr", "integer": 1, "boolean": True, "json": {"a": 1}}
    times = {"date": date(2026, 1, 2), "datetime": datetime(2026, 1, 2, tzinfo=UTC)}
    row = Everything.objects.create(**values, **times, decimal="1.50", binary=b"x")
    names = [*values, *times, "decimal", "binary"]
    for name in names:
        put_stored(row, name, "ob1.g.a.AAAA")
    rings(ON_ERROR="sentinel")
    form_class = modelform_factory(Everything, fields=names, formfield_callback=as_in_the_admin)
    html = form_class(instance=Everything.objects.get()).as_p()
    assert html.count(f'value="{MASK}"') == len(names)
    # As a browser sends it: masked text inputs, and nothing of those that are locked.
    form = form_class({"email": MASK, "binary": MASK}, instance=Everything.objects.get())
    assert form.is_valid(), form.errors
    assert not form.has_changed()
    form.save()
    assert {stored(row, name) for name in names} == {"ob1.g.a.AAAA"}
    form = form_class({"email": "no address", "binary": MASK}, instance=Everything.objects.get())
    assert list(form.errors) == ["email"]
    form = form_class({"email": "c@d.tr", "binary": MASK}, instance=Everything.objects.get())
    assert form.changed_data == ["email"]
    form.save()
    assert Everything.objects.get().email == "c@d.tr"


def test_a_custom_form_field_does_not_overwrite_an_unreadable_value_unless_it_is_edited(
    rings: Any,
):
    class OwnFields(forms.ModelForm):
        boolean = forms.BooleanField(required=False)
        integer = forms.IntegerField(required=False)

        class Meta:
            model = Everything
            fields = ["boolean", "integer"]

    row = Everything.objects.create(boolean=False, integer=1)
    before = {name: stored(row, name) for name in OwnFields.base_fields}
    rings(default=[entry("b")], ON_ERROR="sentinel")
    # A browser sends the checkbox, which Django shows as ticked, and empties the number input.
    assert "checked" in str(OwnFields(instance=Everything.objects.get())["boolean"])
    OwnFields({"boolean": MASK, "integer": ""}, instance=Everything.objects.get()).save()
    assert {name: stored(row, name) for name in before} == before
    OwnFields({"integer": "0"}, instance=Everything.objects.get()).save()
    assert Everything.objects.get().integer == 0


def test_a_form_rendered_while_the_key_was_missing_changes_nothing_after_the_key_is_back(
    rings: Any,
):
    """What the browser sends back is the mask, whatever the type, and the value can be read again."""
    values = {
        "char": "x",
        "email": "a@b.tr",
        "integer": 1,
        "boolean": True,
        "json": {"a": 1},
        "date": date(2026, 1, 2),
        "datetime": datetime(2026, 1, 2, 3, 4, 5, 678, tzinfo=UTC),
        "decimal": Decimal("1.50"),
        "binary": b"x",
    }
    row = Everything.objects.create(**values)
    before = {name: stored(row, name) for name in values}
    form_class = modelform_factory(
        Everything, fields=list(values), formfield_callback=as_in_the_admin
    )
    rings(default=[entry("b")], ON_ERROR="sentinel")
    html = form_class(instance=Everything.objects.get()).as_p()
    sent = {
        name: value
        for tag in re.findall(r"<input[^>]*>", html)
        if " disabled" not in tag
        for name, value in [re.search(r'name="([^"]*)".* value="([^"]*)"', tag).groups()]
    }
    assert sent == dict.fromkeys(values, MASK)
    form = form_class(sent, instance=Everything.objects.get())
    assert form.is_valid(), form.errors
    form.save()
    assert {name: stored(row, name) for name in values} == before
    rings(default=[entry("b"), entry("a", "retired")], ON_ERROR="sentinel")
    form = form_class(sent, instance=Everything.objects.get())
    assert form.is_valid(), form.errors
    assert not form.has_changed()
    form.save()
    read = Everything.objects.get()
    assert {name: getattr(read, name) for name in values} == values


def test_saving_the_mask_as_text_is_refused_and_the_value_decrypts_once_its_key_is_back(rings: Any):
    """It may come from a client, a template or JSON: nothing tells it from a value any more."""
    row = Customer.objects.create(notes=SECRET, name="n")
    rings(default=[entry("b")], ON_ERROR="sentinel")
    read = Customer.objects.get()
    text = serializers.serialize("json", [read])
    assert MASK in json.loads(text)[0]["fields"]["notes"]
    [copied] = serializers.deserialize("json", text)
    read.notes = str(read.notes)
    for write in (
        copied.save,
        read.full_clean,
        read.save,
        lambda: read.save(update_fields=["notes"]),
        lambda: Customer.objects.bulk_update([read], ["notes"]),
        lambda: Customer.objects.bulk_create([Customer(notes=read.notes)]),
        lambda: Customer.objects.update(notes=MASK),
        lambda: Customer.objects.update(notes=models.Value(MASK)),
    ):
        with pytest.raises(ValidationError) as refused:
            write()
        error = refused.value
        errors = error.error_dict["notes"] if hasattr(error, "error_dict") else error.error_list
        assert {each.code for each in errors} == {"masked"}
    for shown in ({}, {"notes": Customer.objects.get().notes}):
        new = modelform_factory(Customer, fields=["notes"])({"notes": MASK}, initial=shown)
        assert "mask" in str(new.errors["notes"])
    rings(default=[entry("b"), entry("a", "retired")])
    assert Customer.objects.get(pk=row.pk).notes == SECRET


def test_an_unreadable_value_can_be_copied_to_other_rows_and_decrypts_once_its_key_is_back(
    rings: Any,
):
    Customer.objects.create(notes=SECRET, name="n")
    rings(default=[entry("b")], ON_ERROR="sentinel")
    read = Customer.objects.get()
    Customer.objects.bulk_create([Customer(notes=read.notes, name="bulk")])
    read.pk, read.name = None, "copy"
    read.save()
    Customer.objects.update(notes=models.F("notes"))
    with pytest.raises(DecryptionFailed, match="cannot be copied"):
        Customer.objects.update(name=read.notes)
    rings(default=[entry("b"), entry("a", "retired")])
    assert [c.notes for c in Customer.objects.all()] == [SECRET] * 3


def test_a_stored_value_that_equals_the_mask_can_be_read_and_saved_in_sentinel_mode(rings: Any):
    Customer.objects.create(notes=MASK)
    rings(ON_ERROR="sentinel")
    read = Customer.objects.get()
    assert read.notes == MASK
    read.save()


def test_an_unreadable_boolean_is_not_true(rings: Any):
    Everything.objects.create(boolean=True)
    rings(default=[entry("b")], ON_ERROR="sentinel")
    read = Everything.objects.get()
    assert not read.boolean
    assert Template("{% if row.boolean %}yes{% endif %}").render(Context({"row": read})) == ""


def as_in_the_admin(field: Any, **options: Any) -> Any:
    if isinstance(field, models.DateTimeField):
        options |= {"form_class": SplitDateTimeField, "widget": AdminSplitDateTime}
    return field.formfield(**options)


def test_a_value_that_decrypts_to_the_wrong_type_is_an_error_that_hides_the_value():
    row = Everything.objects.create(integer=5)
    field = Everything._meta.get_field("integer")
    from django_outbox.encryption.conf import keyring
    from django_outbox.encryption.crypto import seal

    put_stored(row, "integer", seal(b"98765x", keyring().primary, field.seal_context))
    with pytest.raises(DecryptionFailed, match="EncryptedIntegerField") as caught:
        Everything.objects.get()
    assert "98765x" not in str(caught.value)


# Mixed mode.


def put_clear(values: list[str | None]) -> list[Legacy]:
    rows = Legacy.objects.bulk_create([Legacy() for _ in values])
    rows = list(Legacy.objects.order_by("pk"))
    for row, value in zip(rows, values, strict=True):
        put_stored(row, "tax_id", value)
    return rows


def test_plaintext_values_are_read_and_found_if_allow_plaintext_lists_the_field(rings: Any):
    rings(ALLOW_PLAINTEXT=["encryptionapp.legacy.tax_id"])
    clear, _null, empty, _sealed = put_clear(["123", None, "", None])
    sealed = Legacy.objects.create(tax_id="456")
    assert [row.tax_id for row in Legacy.objects.order_by("pk")] == ["123", None, "", None, "456"]
    assert Legacy.objects.get(tax_id="123") == clear
    assert Legacy.objects.get(tax_id="4 5 6") == sealed
    assert Legacy.objects.get(tax_id="") == empty
    assert set(Legacy.objects.filter(tax_id__in=["123", "456"])) == {clear, sealed}
    assert Legacy.objects.exclude(tax_id="123").count() == 4
    assert Legacy.objects.exclude(tax_id__in=["123", "456"]).count() == 3
    clear.counter = 1
    clear.tax_id = Legacy.objects.get(pk=clear.pk).tax_id
    clear.save()
    assert (stored(clear, "tax_id") or "").startswith("i1:")
    assert Legacy.objects.get(tax_id="123") == clear


def test_a_unique_value_cannot_duplicate_one_that_is_still_plaintext(rings: Any):
    from django.db import IntegrityError, transaction

    rings(ALLOW_PLAINTEXT=["encryptionapp.legacy.tax_id"])
    put_clear(["123"])
    with pytest.raises(IntegrityError), transaction.atomic():
        Legacy.objects.create(tax_id="123")
    with pytest.raises(ValidationError):
        Legacy(tax_id="123").full_clean()
    assert Legacy.objects.get_or_create(tax_id="123")[1] is False


def test_allow_plaintext_matches_a_context_with_capital_letters(rings: Any):
    rings(ALLOW_PLAINTEXT=["Legacy.taxId"])
    put_clear(["123"])
    with isolate_apps("tests.encryptionapp"):

        class Capitals(models.Model):
            tax_id = EncryptedCharField(max_length=20, context="Legacy.taxId")

            class Meta:
                app_label = "encryptionapp"
                db_table = Legacy._meta.db_table

    assert Capitals.objects.get().tax_id == "123"
    outcome = reencrypt(FieldSource(Capitals._meta.get_field("tax_id")), Task())
    assert (outcome.changed, outcome.left) == (1, 0)


def test_allow_plaintext_applies_only_to_the_fields_that_it_lists(rings: Any):
    rings(ALLOW_PLAINTEXT=["encryptionapp.customer.notes"])
    put_clear(["123"])
    with pytest.raises(PlaintextFound, match="ALLOW_PLAINTEXT"):
        Legacy.objects.get()


LIKE_TOKENS = [
    "ob1.",
    "ob1.g.a.AAAA",
    "ob1.g.a.is a note",
    "name|ob1.and more",
    f"i1:{'0a' * 16}|x",
    f"ob1.g.a.{'A' * 60}",
    f"ob1.g.unknown.{'A' * 60}",
    f"i1:{'0a' * 16}|ob1.g.a.{'A' * 60}",
]


def test_plaintext_that_looks_like_a_token_is_read_found_and_encrypted_as_plaintext(rings: Any):
    """Read, found, counted and sealed as what somebody wrote."""
    other_column = stored(Customer.objects.create(notes="secret"), "notes") or ""
    written = {Customer.objects.create(): text for text in [*LIKE_TOKENS, other_column]}
    sealed = Customer.objects.create(surname="sealed")
    for row, text in written.items():
        put_stored(row, "surname", text)
    rings(ALLOW_PLAINTEXT=["encryptionapp.customer.surname"])
    source = FieldSource(Customer._meta.get_field("surname"))

    def assert_all_are_there() -> None:
        for row, text in written.items():
            assert Customer.objects.get(pk=row.pk).surname == text
            assert Customer.objects.get(surname=text) == row
            assert row not in Customer.objects.exclude(surname=text)
        copied = stored(sealed, "surname") or ""
        assert not Customer.objects.filter(surname=copied).exists()
        assert sealed in Customer.objects.exclude(surname=copied)

    assert_all_are_there()
    counted = source.census("default")
    assert (counted.keyless, counted.kids) == (len(written), {"a": 1})
    assert counted.index_kids == {"i1": 1}
    outcome = reencrypt(source, Task(limit=4))
    assert (outcome.changed, outcome.left, outcome.failures) == (len(written), 0, {})
    assert reencrypt(source, Task(limit=4)).changed == 0
    assert_all_are_there()
    rings()
    assert_all_are_there()


def test_a_token_whose_key_is_unavailable_is_not_treated_as_plaintext(rings: Any):
    row = Customer.objects.create(surname="x")
    before = stored(row, "surname")
    allowed = ["encryptionapp.customer.surname"]
    for default, error in (
        ([entry("b")], UnknownKey),
        ([entry("b"), entry("a", "disabled")], KeyDisabled),
        ([entry("b"), wrong_entry("a", "retired")], DecryptionFailed),
    ):
        rings(default=default, ALLOW_PLAINTEXT=allowed)
        with pytest.raises(error):
            Customer.objects.only("surname").get()
        outcome = reencrypt(FieldSource(Customer._meta.get_field("surname")), Task())
        assert (outcome.changed, outcome.left) == (0, 1)
        assert stored(row, "surname") == before


@pytest.mark.usefixtures("sql")
def test_plaintext_values_of_other_types_are_read_in_each_databases_text_format(rings: Any):
    """What a column of the plain type becomes when it is altered to text."""
    rings(
        ALLOW_PLAINTEXT=[
            f"encryptionapp.everything.{name}"
            for name in ("integer", "decimal", "boolean", "date", "datetime", "json", "email")
        ]
    )
    row = Everything.objects.create()
    texts = {
        "postgresql": (
            "5",
            "12.50",
            "true",
            "2026-01-02",
            "2026-01-02 03:04:05.5+00",
            '{"a": 1}',
            "a@b.tr",
        ),
        "mysql": (
            "5",
            "12.50",
            "1",
            "2026-01-02",
            "2026-01-02 03:04:05.500000",
            '{"a": 1}',
            "a@b.tr",
        ),
        "sqlite": (
            "5",
            "12.5",
            "1",
            "2026-01-02",
            "2026-01-02 03:04:05.500000",
            '{"a": 1}',
            "a@b.tr",
        ),
    }[connection.vendor]
    names = ("integer", "decimal", "boolean", "date", "datetime", "json", "email")
    for name, text in zip(names, texts, strict=True):
        put_stored(row, name, text)
    read = Everything.objects.get()
    assert [str(getattr(read, name)) for name in names] == [
        "5",
        texts[1],
        "True",
        "2026-01-02",
        "2026-01-02 03:04:05.500000+00:00",
        "{'a': 1}",
        "a@b.tr",
    ]
    read.save()
    again = Everything.objects.get()
    assert again.datetime == read.datetime
    assert again.boolean is True
    assert (stored(row, "boolean") or "").startswith("ob1.g.")


def test_plaintext_of_the_wrong_type_is_an_error_that_hides_the_value(rings: Any):
    rings(ALLOW_PLAINTEXT=["encryptionapp.everything.integer", "encryptionapp.everything.binary"])
    row = Everything.objects.create()
    for name in ("integer", "binary"):
        put_stored(row, name, "98765x")
        with pytest.raises(PlaintextFound, match="Encrypted") as caught:
            Everything.objects.get()
        assert "98765x" not in str(caught.value)
        put_stored(row, name, None)
