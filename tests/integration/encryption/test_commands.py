"""outbox_keys, outbox_reencrypt, dumpdata and loaddata."""

from __future__ import annotations

import io
import json
from pathlib import Path
from typing import Any

import pytest
from django.core import serializers
from django.core.management import CommandError, call_command
from django.core.management.base import SystemCheckError
from django.db import connections

from django_outbox.encryption import jwe, keyring, parse_keyring, rotation, stored_values
from django_outbox.encryption.checks import check_fingerprints
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.encryption.keys.keyrings import weakness
from tests.encryptionapp.models import Customer, Everything
from tests.integration.encryption.conftest import entry, put_stored, stored, wrong_entry

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("closed_cursors")]

SECRET = "98765432109"


def call(*args: str, **options: Any) -> str:
    out = io.StringIO()
    call_command(*args, stdout=out, stderr=io.StringIO(), **options)
    return out.getvalue()


# outbox_keys


def test_a_generated_key_is_an_entry_that_works_at_once(settings: Any):
    first, second = (
        call("outbox_keys", "generate"),
        call("outbox_keys", "generate", kid="next", state="retired"),
    )
    ring = parse_keyring(f"{first} {second}")
    assert [key.kid for key in ring.active][1] == "next"
    assert not any(weakness(key.secret) for key in ring)


def test_a_key_can_be_generated_where_nothing_is_configured(settings: Any):
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": {"default": "broken"}}
    assert parse_keyring(call("outbox_keys", "generate", kid="a"))
    with pytest.raises(CommandError, match="key id"):
        call("outbox_keys", "generate", kid="a.b")


@pytest.mark.slow
def test_status_counts_values_by_key_and_shows_no_secret(rings: Any):
    Customer.objects.create(tax_id=SECRET, notes="x")
    rings(default=[entry("b"), entry("a", "retired")])
    Everything.objects.create(text="y")
    put_stored(Customer.objects.create(), "surname", "clear")
    text = call("outbox_keys", "status")
    assert (
        "encryptionapp.customer.tax_id (default): 1 value: 1 with the key 'a', 1 indexed with the key 'i1'"
        in text
    )
    assert "encryptionapp.everything.text (default): 1 value: 1 with the key 'b'" in text
    assert "encryptionapp.customer.surname (default): 1 value: 1 in plaintext" in text
    report = json.loads(call("outbox_keys", "status", json=True))
    assert report["keys"]["default"]["a"]["state"] == "retired"
    assert report["keys"]["default"]["b"]["first_used_at"]
    assert report["values"]["encryptionapp.customer.tax_id"]["default"]["kids"] == {"a": 1}
    assert report["problems"] == []
    for hidden in (SECRET, entry("a").rpartition(":")[2], entry("b").rpartition(":")[2]):
        assert hidden not in text + json.dumps(report)


@pytest.mark.parametrize(
    ("default", "problem"),
    [
        (["b"], ": 1 .*'a'.*'default'"),
        (["wrong a"], "fingerprint"),
    ],
)
def test_status_fails_on_what_cannot_be_read(default: list[str], problem: str, rings: Any):
    Customer.objects.create(notes="x")
    rings(default=[wrong_entry("a") if kid == "wrong a" else entry(kid) for kid in default])
    with pytest.raises(CommandError, match=problem):
        call("outbox_keys", "status")


def test_an_exported_key_is_the_topics_alone(rings: Any):
    jwk = json.loads(call("outbox_keys", "export", topic="invoice.issued"))
    assert jwk == jwe.exported_jwk(keyring(), "invoice.issued")
    assert jwk != json.loads(call("outbox_keys", "export", topic="invoice.paid"))
    rings(default=[entry("b"), entry("a", "retired")])
    assert json.loads(call("outbox_keys", "export", topic="invoice.issued", kid="a")) == jwk
    with pytest.raises(CommandError, match="'z'"):
        call("outbox_keys", "export", topic="invoice.issued", kid="z")


@pytest.mark.slow
def test_status_says_which_service_was_not_given_the_next_key(rings: Any):
    exported = call("outbox_keys", "export", "--topic", "invoice.issued", "--for", "ledger")
    call("outbox_keys", "export", topic="invoice.issued", recipient="search")
    rings(default=[entry("a"), entry("b", "retired")], TOPIC_KEYS={"stock.moved": exported})
    call("outbox_keys", "export", topic="invoice.issued", kid="b", recipient="search")
    text = call("outbox_keys", "status")
    assert "'ledger' has the key 'a' for 'invoice.issued', but lacks the key 'b'." in text
    assert "outbox_keys export --topic invoice.issued --kid b --for ledger\n" in text
    assert "'search' has the keys 'a' and 'b' for 'invoice.issued'.\n" in text
    assert "This project has the key 'a' for 'stock.moved'" in text
    report = json.loads(call("outbox_keys", "status", json=True))
    assert report["exports"][0] == {
        "topic": "invoice.issued",
        "recipient": "ledger",
        "given": ["a"],
        "missing": ["b"],
    }
    assert json.loads(exported)["k"] not in text + json.dumps(report)


# outbox_reencrypt


def test_unknown_sources_and_silly_options_are_refused():
    with pytest.raises(CommandError, match=r"crm\.customer.*encryptionapp\.customer\.tax_id"):
        call("outbox_reencrypt", "crm.customer")
    with pytest.raises(CommandError, match="batch-size"):
        call("outbox_reencrypt", batch_size=0)


MISSING = {
    "another sealing key": ({"default": ["wrong a"]}, "a", "fingerprint"),
    "another index key": ({"index": ["wrong i1"]}, "i1", "fingerprint"),
    "no sealing key": ({"default": ["b"]}, "a", "not in .*'default'"),
    "no index key": ({"index": ["i2"]}, "i1", "not in .*'index'"),
}


@pytest.mark.parametrize("what", MISSING)
@pytest.mark.thorough
def test_values_whose_key_is_missing_or_another_one_are_an_error_everywhere(what: str, rings: Any):
    """Each names the key, the column and how many values there are."""
    Customer.objects.bulk_create([Customer(tax_id=f"{number}") for number in range(3)])
    changes, kid, reason = MISSING[what]
    rings(
        **{
            ring: [wrong_entry(key[6:]) if key.startswith("wrong ") else entry(key) for key in keys]
            for ring, keys in changes.items()
        }
    )
    said = rf"encryptionapp\.customer\.tax_id \(default\): 3 [^']*'{kid}'.*{reason}"
    for options in ({}, {"dry_run": True}):
        with pytest.raises(CommandError, match=said):
            call("outbox_reencrypt", "encryptionapp.customer.tax_id", database="default", **options)
    with pytest.raises(SystemCheckError, match=said) as caught:
        call("check", databases=["default"])
    assert "django_outbox_encryption.E013" in str(caught.value)
    out = io.StringIO()
    with pytest.raises(CommandError, match=said):
        call_command("outbox_keys", "status", json=True, stdout=out)
    [found] = [
        each
        for each in json.loads(out.getvalue())["unreadable"]
        if each["source"] == "encryptionapp.customer.tax_id"
    ]
    assert (found["database"], found["kid"], found["values"]) == ("default", kid, 3)


@pytest.mark.usefixtures("destroys_keys")
@pytest.mark.thorough
def test_a_disabled_key_with_values_is_a_warning_and_a_destroyed_one_without_any_is_nothing(
    rings: Any, monkeypatch: pytest.MonkeyPatch
):
    row = Customer.objects.create(notes="x")
    rings(default=[entry("b"), entry("a", "disabled")])
    [warning] = check_fingerprints(databases=["default"])
    assert warning.id == "django_outbox_encryption.W005"
    assert "encryptionapp.customer.notes (default): 1 " in warning.msg
    assert "'a'" in warning.msg
    rings(default=[entry("b"), entry("a", "retired")])
    row.delete()
    monkeypatch.setattr(rotation, "NOTICED_AFTER", 0)
    call("outbox_keys", "destroy", "a")
    rings(default=[entry("b")])
    assert check_fingerprints(databases=["default"]) == []


def test_a_replica_is_neither_written_to_nor_counted(
    rings: Any, tmp_path: Path, django_db_blocker: Any
):
    """Its rows are those of the database that it follows, as they were a while ago."""
    Customer.objects.create(notes="x")
    settings = connections.settings["sqlite"]
    connections.settings["replica"] = {
        **settings,
        "NAME": f"{tmp_path}/replica.sqlite3",
        "TEST": {**settings["TEST"], "MIRROR": "default"},
    }
    try:
        call("migrate", "encryptionapp", database="replica", verbosity=0, skip_checks=True)
        assert "replica" not in call("outbox_keys", "status")
        with pytest.raises(CommandError, match="'replica' holds no values"):
            call("outbox_reencrypt", database="replica")
    finally:
        connections["replica"].close()
        del connections["replica"]
        del connections.settings["replica"]


def test_a_dry_run_says_what_would_be_done(rings: Any):
    Customer.objects.create(tax_id="1")
    rings(default=[entry("b"), entry("a", "retired")])
    text = call(
        "outbox_reencrypt", "encryptionapp.Customer.tax_id", dry_run=True, database="default"
    )
    assert "encryptionapp.customer.tax_id (default): 1 would be re-encrypted\n" in text
    assert "nothing has changed" in text


# dumpdata and loaddata


def dump(**options: Any) -> str:
    return call("dumpdata", "encryptionapp", **options)


@pytest.fixture
def rows() -> tuple[Customer, Everything]:
    customer = Customer.objects.create(tax_id=SECRET, notes="ob1.g.a.looks like a token", name="n")
    everything = Everything.objects.create(
        text=SECRET,
        integer=int(SECRET),
        boolean=False,
        json={"id": SECRET},
        binary=SECRET.encode(),
        date="2026-01-02",
        datetime="2026-01-02T03:04:05Z",
        decimal="987654321.09",
        email="a@b.tr",
    )
    everything.refresh_from_db()
    return customer, everything


def assert_all_is_back(customer: Customer, everything: Everything) -> None:
    assert Customer.objects.get(tax_id=SECRET).notes == customer.notes
    read = Everything.objects.get()
    for field in Everything._meta.local_fields:
        if hasattr(field, "is_encrypted"):
            assert getattr(read, field.attname) == getattr(everything, field.attname), field.name


@pytest.mark.parametrize("form", ["json", "jsonl", "xml"])
def test_a_dump_holds_tokens_and_needs_no_key_and_loads_as_it_was(
    form: str, rows: Any, rings: Any, tmp_path: Path
):
    rings(default=[entry("b")])
    text = dump(format=form)
    assert SECRET not in text
    assert "987654321" not in text
    assert "2026-01-02" not in text
    raw = stored(rows[0], "tax_id")
    rings()
    file = tmp_path / f"dump.{form}"
    file.write_text(text, "utf-8")
    Customer.objects.all().delete()
    Everything.objects.all().delete()
    call("loaddata", str(file))
    assert_all_is_back(*rows)
    assert stored(rows[0], "tax_id") == raw


@pytest.mark.parametrize("form", ["json", "jsonl", "xml"])
def test_a_plaintext_dump_is_in_clear_when_asked_for_and_loads_sealed(
    form: str, rows: Any, tmp_path: Path
):
    text = dump(format=form, plaintext=True)
    assert SECRET in text
    file = tmp_path / f"dump.{form}"
    file.write_text(text, "utf-8")
    Customer.objects.all().delete()
    Everything.objects.all().delete()
    call("loaddata", str(file), plaintext=True)
    assert_all_is_back(*rows)
    assert (stored(rows[1], "text") or "").startswith("ob1.g.a.")


def test_a_fixture_in_clear_is_sealed(tmp_path: Path):
    file = tmp_path / "clear.json"
    fields = {"tax_id": "123", "notes": "written by hand"}
    file.write_text(json.dumps([{"model": "encryptionapp.customer", "pk": 1, "fields": fields}]))
    call("loaddata", str(file))
    row = Customer.objects.get(tax_id="123")
    assert row.notes == "written by hand"
    assert (stored(row, "notes") or "").startswith("ob1.g.a.")


def test_a_fixture_in_clear_may_hold_what_looks_like_a_token(tmp_path: Path):
    file = tmp_path / "clear.json"
    texts = ["ob1.", "ob1.g.a.AAAA", "ob1.g.a.is a note", f"i1:{'0a' * 16}|x"]
    file.write_text(
        json.dumps(
            [{"model": "encryptionapp.customer", "fields": {"notes": text}} for text in texts]
        )
    )
    for plaintext in (False, True):
        call("loaddata", str(file), plaintext=plaintext)
    assert [row.notes for row in Customer.objects.order_by("pk")] == texts * 2


def test_a_dump_in_clear_is_refused_while_a_value_cannot_be_read(rows: Any, rings: Any):
    """A mask in its place would be all that is left of it."""
    rings(default=[entry("b")], ON_ERROR="sentinel")
    with pytest.raises(CommandError, match="'a'"):
        dump(plaintext=True)


@pytest.mark.parametrize("how", ["damaged", "of another column", "of an unknown key"])
def test_a_token_that_does_not_belong_there_is_not_loaded(
    how: str, rows: Any, rings: Any, tmp_path: Path
):
    text = dump()
    raw = stored(rows[0], "tax_id") or ""
    text = {
        "damaged": text.replace(raw, raw[:-4]),
        "of another column": text.replace(raw, stored(rows[1], "text") or ""),
        "of an unknown key": text,
    }[how]
    if how == "of an unknown key":
        rings(default=[entry("b")])
    with stored_values():
        Customer.objects.all().delete()
    file = tmp_path / "dump.json"
    file.write_text(text)
    with pytest.raises(EncryptionError, match=r"encryptionapp\.") as caught:
        call("loaddata", str(file))
    assert raw not in str(caught.value)
    assert not Customer.objects.exists()


def test_a_serialiser_of_ones_own_carries_tokens_inside_stored_values(rows: Any):
    with stored_values():
        text = serializers.serialize("json", Customer.objects.all())
        assert SECRET not in text
        [loaded] = serializers.deserialize("json", text)
    loaded.save()
    assert Customer.objects.get(tax_id=SECRET).notes == rows[0].notes


def test_text_that_looks_like_a_token_is_sealed_like_any_other():
    raw = stored(Customer.objects.create(notes="first"), "notes") or ""
    row = Customer.objects.create(notes=raw)
    assert Customer.objects.get(pk=row.pk).notes == raw
    assert stored(row, "notes") != raw
