"""Re-encryption: while others write, killed, raced, refused; done only when nothing is left."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from io import StringIO
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db import OperationalError, ProgrammingError, connection, models
from django.test.utils import isolate_apps

from django_outbox.encryption import EncryptedTextField, hooks, keyring, rotation
from django_outbox.encryption.crypto import seal
from django_outbox.encryption.exceptions import KeyringError, StillInUse, UnknownKey, WrongKey
from django_outbox.encryption.guards.queries import stored_text
from django_outbox.encryption.keys import fingerprints
from django_outbox.encryption.models import KeyFingerprint
from django_outbox.encryption.rotation import FieldSource, Task
from tests.encryptionapp.models import Customer, Everything, Legacy
from tests.integration.encryption.conftest import entry, put_stored, stored, wrong_entry
from tests.support import encryption_children as children
from tests.support.aliases import set_up
from tests.support.children import Child
from tests.support.databases import on_every_database_and_mongodb
from tests.support.threads import Worker

pytestmark = [
    on_every_database_and_mongodb,
    pytest.mark.usefixtures("closed_cursors"),
]


def source(model: Any = Customer, name: str = "tax_id") -> FieldSource:
    return FieldSource(model._meta.get_field(name))


def put_customers(count: int) -> None:
    Customer.objects.bulk_create(
        [Customer(tax_id=f"{n}", notes=f"note {n}", surname=None) for n in range(count)]
    )


def beginnings(name: str = "tax_id") -> set[str]:
    """How the stored values begin, up to their key's id."""
    texts = Customer.objects.values_list(stored_text(Customer._meta.get_field(name)), flat=True)
    return {
        raw.partition(":")[0] + " " + raw.rpartition("|")[2].split(".")[2]
        if "|" in raw
        else raw.split(".")[2]
        for raw in texts
        if raw is not None
    }


@contextmanager
def before_each_update(do: Callable[[int], None]) -> Iterator[None]:
    """Call ``do(1)``, ``do(2)`` … right before each UPDATE of the block is sent."""
    sent = 0
    inside = False

    def watch(execute: Any, sql: str, params: Any, many: bool, context: Any) -> Any:
        nonlocal sent, inside
        if sql.startswith("UPDATE") and not inside:
            sent += 1
            inside = True
            try:
                do(sent)
            finally:
                inside = False
        return execute(sql, params, many, context)

    with connection.execute_wrapper(watch), pytest.MonkeyPatch.context() as patch:
        if connection.vendor == "mongodb":  # whose backend calls no wrappers
            compiler = connection.ops.compiler("SQLUpdateCompiler")
            update = compiler.update

            def watched(*arguments: Any) -> Any:
                return watch(lambda *_: update(*arguments), "UPDATE", (), False, None)

            patch.setattr(compiler, "update", watched)
        yield


def test_reencrypt_moves_every_value_to_the_primary_key_without_changing_it(rings: Any):
    put_customers(25)
    Customer.objects.create(tax_id=None, notes="")
    rings(default=[entry("b"), entry("a", "retired")])
    steps: list[rotation.Step] = []
    outcome = rotation.reencrypt(source(), Task(limit=10), steps.append)
    assert (outcome.changed, outcome.left, outcome.raced) == (25, 0, 0)
    assert [step.changed for step in steps] == [10, 10, 5]
    assert beginnings() == {"i1 b"}
    assert beginnings("notes") == {"a"}
    rings(default=[entry("b"), entry("a", "disabled")])
    assert [c.tax_id for c in Customer.objects.defer("notes").order_by("pk")][:3] == ["0", "1", "2"]
    assert Customer.objects.only("pk").get(tax_id="7")
    assert rotation.reencrypt(source(), Task()).changed == 0


def test_counting_by_key_recognises_the_longest_key_ids_and_no_similar_plaintext(rings: Any):
    kid, index_kid = "k" * 32, "i" * 32
    rings(default=[entry(kid)], index=[entry(index_kid)])
    assert source().census("default") == rotation.Census()
    put_customers(2)
    keyless = ["", "Dr. Şahin: 12", "ob1.g.", "ob1.g..x", f"ob1.g.{kid}k.x", ":|ob1."]
    for text in [*keyless, "ob1.g.a.x:y"]:
        put_stored(Customer.objects.create(tax_id=None, notes=""), "tax_id", text)
    expected = rotation.Census({kid: 2, "a": 1}, {index_kid: 2}, len(keyless), untagged=1)
    assert source().census("default") == expected
    assert source().remaining(Task(index=True)) == len(keyless) + 1


def test_reencrypt_recomputes_tags_only_with_the_index_option(rings: Any):
    put_customers(5)
    rings(default=[entry("b"), entry("a", "retired")], index=[entry("i2"), entry("i1", "retired")])
    assert rotation.reencrypt(source(), Task()).changed == 5
    assert beginnings() == {"i1 b"}
    assert rotation.reencrypt(source(), Task(index=True)).changed == 5
    assert beginnings() == {"i2 b"}
    rings(default=[entry("b")], index=[entry("i2")])
    assert Customer.objects.only("pk").get(tax_id="3")


def test_values_encrypted_before_the_blind_index_existed_are_indexed(rings: Any):
    row = Customer.objects.create()
    context = Customer._meta.get_field("tax_id").seal_context
    put_stored(row, "tax_id", seal(b"123", keyring().primary, context))
    assert source().census("default").untagged == 1
    assert rotation.reencrypt(source(), Task()).changed == 0
    assert rotation.reencrypt(source(), Task(index=True)).changed == 1
    assert Customer.objects.get(tax_id="123") == row


def test_a_dry_run_decrypts_every_value_and_writes_nothing(rings: Any):
    put_customers(5)
    rows = list(Customer.objects.order_by("pk"))
    put_stored(rows[2], "tax_id", "ob1.g.a.AAAA")
    rings(default=[entry("b"), entry("a", "retired")])
    outcome = rotation.reencrypt(source(), Task(dry_run=True, limit=2))
    assert (outcome.changed, outcome.left) == (4, 5)
    assert list(outcome.failures) == [rows[2].pk]
    assert beginnings() == {"i1 a", "a"}


def test_reencrypt_does_not_overwrite_a_concurrent_write(rings: Any):
    put_customers(3)
    rows = list(Customer.objects.order_by("pk"))
    rings(default=[entry("b"), entry("a", "retired")])

    def somebody_writes(update: int) -> None:
        if update == 1:
            Customer.objects.filter(pk=rows[1].pk).update(tax_id="77-77")

    with before_each_update(somebody_writes):
        outcome = rotation.reencrypt(source(), Task())
    assert (outcome.changed, outcome.raced) == (2, 1)
    assert outcome.left == 0
    assert Customer.objects.only("tax_id").get(pk=rows[1].pk).tax_id == "77-77"


@pytest.mark.parametrize("now", ["ALI 1", "ali 1 "])
def test_reencrypt_does_not_overwrite_a_concurrent_change_of_only_case_or_spaces(
    now: str, rings: Any
):
    rings(ALLOW_PLAINTEXT=["encryptionapp.legacy.tax_id"])
    row = Legacy.objects.create()
    put_stored(row, "tax_id", "ali 1")

    def somebody_writes(update: int) -> None:
        if update == 1:
            put_stored(row, "tax_id", now)

    with before_each_update(somebody_writes):
        outcome = rotation.reencrypt(source(Legacy), Task())
    assert outcome.left == 0
    row.refresh_from_db()
    assert row.tax_id == now
    assert (stored(row, "tax_id") or "").startswith("i1:")


@pytest.mark.usefixtures("sql")
def test_a_batch_that_a_deadlock_rolled_back_is_retried(rings: Any):
    put_customers(4)
    rings(default=[entry("b"), entry("a", "retired")])

    def deadlock(update: int) -> None:
        if update == 2:
            raise OperationalError("deadlock detected")

    with before_each_update(deadlock):
        outcome = rotation.reencrypt(source(), Task(limit=2))
    assert (outcome.changed, outcome.left) == (4, 0)
    assert beginnings() == {"i1 b"}


@pytest.mark.slow
@pytest.mark.usefixtures("sql")
def test_after_a_killed_reencrypt_every_value_is_readable_and_the_next_run_finishes(rings: Any):
    put_customers(40)
    before = {c.pk: c.tax_id for c in Customer.objects.all()}
    default, index = (
        f"{entry('b')} {entry('a', 'retired')}",
        f"{entry('i2')} {entry('i1', 'retired')}",
    )
    rings(default=default.split(), index=index.split())
    with Child(children.reencrypt_and_stand_still, default, index, "3") as child:
        child.wait_to_hear("in the middle")
    assert beginnings() == {"i2 b", "i1 a"}
    assert {c.pk: c.tax_id for c in Customer.objects.all()} == before
    outcome = rotation.reencrypt(source(), Task(index=True, limit=10))
    assert (outcome.changed, outcome.left) == (20, 0)
    assert beginnings() == {"i2 b"}
    assert {c.pk: c.tax_id for c in Customer.objects.all()} == before


def test_reencrypt_finishes_and_loses_no_write_while_other_threads_keep_writing(rings: Any):
    put_customers(300)
    pks = list(Customer.objects.order_by("pk").values_list("pk", flat=True))
    rings(default=[entry("b"), entry("a", "retired")], index=[entry("i2"), entry("i1", "retired")])
    stop = threading.Event()

    def write(offset: int) -> dict[int, str]:
        written: dict[int, str] = {}
        turn = 0
        while not stop.is_set():
            turn += 1
            pk = pks[(turn * 7 + offset) % len(pks)]
            if pk % 2 != offset % 2:
                continue
            value = f"{offset}{turn:08d}99"
            Customer.objects.filter(pk=pk).update(tax_id=value)
            written[pk] = value
        return written

    writers = [Worker(write, offset) for offset in range(2)]
    try:
        outcome = rotation.reencrypt(source(), Task(index=True, limit=20))
    finally:
        stop.set()
        written = writers[0].result() | writers[1].result()
    assert outcome.left == 0
    assert not outcome.failures
    assert written
    assert beginnings() == {"i2 b"}
    for row in Customer.objects.all():
        assert row.tax_id == written.get(row.pk, row.tax_id)
    for pk, value in list(written.items())[:20]:
        assert Customer.objects.get(tax_id=value).pk == pk


def test_outbox_reencrypt_fails_while_any_value_could_not_be_reencrypted(rings: Any):
    put_customers(6)
    rows = list(Customer.objects.order_by("pk"))
    put_stored(rows[1], "tax_id", "clear")
    put_stored(rows[4], "tax_id", (stored(rows[4], "tax_id") or "")[:-5])
    rings(default=[entry("b"), entry("a", "retired")])
    outcome = rotation.reencrypt(source(), Task(limit=2))
    assert (outcome.changed, outcome.left) == (4, 2)
    assert set(outcome.failures) == {rows[1].pk, rows[4].pk}
    assert "ALLOW_PLAINTEXT" in outcome.failures[rows[1].pk]
    out, err = StringIO(), StringIO()
    with pytest.raises(CommandError, match="Not done: 2 values are left"):
        call_command(
            "outbox_reencrypt",
            "encryptionapp.customer.tax_id",
            database="default",
            stdout=out,
            stderr=err,
        )
    assert f"pk {rows[1].pk}" in err.getvalue()
    put_stored(rows[1], "tax_id", None)
    put_stored(rows[4], "tax_id", None)
    call_command(
        "outbox_reencrypt", "encryptionapp.customer", database="default", stdout=out, stderr=err
    )
    assert "0 left" in out.getvalue()


def test_plaintext_that_would_violate_a_unique_index_is_skipped_and_reported(rings: Any):
    rings(ALLOW_PLAINTEXT=["encryptionapp.legacy.tax_id"])
    rows = [Legacy.objects.create() for _ in range(3)]
    for row, clear in zip(rows, ["123", "1 2 3", "4"], strict=True):
        put_stored(row, "tax_id", clear)
    outcome = rotation.reencrypt(source(Legacy), Task())
    assert (outcome.changed, outcome.left) == (2, 1)
    assert "must be unique" in outcome.failures[rows[1].pk]
    rows[0].delete()
    assert rotation.reencrypt(source(Legacy), Task()).left == 0


def elsewhere() -> FieldSource:
    """The notes of the customers, of a table that is in no list of the database's."""
    quote = connection.ops.quote_name("x")[-1]
    schema = {"postgresql": "public", "sqlite": "main"}.get(connection.vendor)
    with isolate_apps("tests.encryptionapp"):

        class Elsewhere(models.Model):
            notes = EncryptedTextField(context="encryptionapp.customer.notes")

            class Meta:
                app_label = "encryptionapp"
                db_table = (
                    f"{schema or connection.settings_dict['NAME']}{quote}.{quote}"
                    "encryptionapp_customer"
                )

    return source(Elsewhere, "notes")


@pytest.mark.usefixtures("sql")
def test_values_are_counted_in_another_schema_and_in_a_database_without_migrations(settings: Any):
    """A table of another schema is in no list, and a router may keep migrations off its database."""
    Customer.objects.create(notes="secret")
    settings.DATABASE_ROUTERS = [NoMigrations()]
    (using,) = elsewhere().databases()
    assert elsewhere().census(using).kids == {"a": 1}
    if connection.vendor == "postgresql":  # whose drivers take a missing right for a missing table
        with (
            set_up(OPTIONS={"options": "-c role=pg_monitor"}),
            pytest.raises(ProgrammingError, match="permission denied"),
        ):
            [elsewhere().census(alias) for alias in elsewhere().databases()]


class NoMigrations:
    def allow_migrate(self, db: str, app_label: str, **hints: Any) -> bool:
        return False


def test_values_are_counted_by_key_and_by_index_key(rings: Any):
    put_customers(3)
    rings(default=[entry("b"), entry("a", "retired")], index=[entry("i2"), entry("i1", "retired")])
    Customer.objects.create(tax_id="77")
    clear = Customer.objects.create(tax_id=None)
    put_stored(clear, "tax_id", "clear")
    counted = source().census("default")
    assert counted.kids == {"a": 3, "b": 1}
    assert counted.index_kids == {"i1": 4}
    assert (counted.keyless, counted.untagged, counted.total) == (1, 0, 5)
    assert source(name="notes").census("default").kids == {"a": 3, "b": 2}


@pytest.mark.parametrize("model_pk", [pytest.param(False, marks=pytest.mark.deep), True])
@pytest.mark.usefixtures("destroys_keys")
@pytest.mark.thorough
@pytest.mark.deep_on("mysql", "sqlite")
def test_a_key_is_destroyed_only_when_no_value_uses_it(
    model_pk: bool, rings: Any, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(rotation, "NOTICED_AFTER", 0)
    Customer.objects.create(notes="x", tax_id="1") if model_pk else Everything.objects.create(
        text="x"
    )
    rings(default=[entry("b"), entry("a", "retired")], index=[entry("i2"), entry("i1", "retired")])
    with pytest.raises(StillInUse, match="encryptionapp"):
        rotation.destroy("default", "a")
    with pytest.raises(CommandError, match="is in use"):
        call_command("outbox_keys", "destroy", "a")
    with pytest.raises(KeyringError, match="primary"):
        rotation.destroy("default", "b")
    with pytest.raises(UnknownKey):
        rotation.destroy("default", "z")
    if model_pk:
        with pytest.raises(StillInUse, match="--index"):
            rotation.destroy("index", "i1")
    call_command("outbox_reencrypt", index=True, stdout=StringIO())
    out = StringIO()
    err = StringIO()
    call_command("outbox_keys", "destroy", "a", stdout=out, stderr=err)
    call_command("outbox_keys", "destroy", "i1", ring="index", stdout=out, stderr=err)
    assert entry("a", "destroyed") in out.getvalue()
    assert " 0 seconds" in err.getvalue()
    assert KeyFingerprint.objects.get(ring="default", kid="a").destroyed_at is not None
    rings(
        default=[entry("b"), entry("a", "destroyed")], index=[entry("i2"), entry("i1", "destroyed")]
    )
    assert Customer.objects.filter(tax_id="1").count() == int(model_pk)


@pytest.fixture
def unused(database: Any, rings: Any) -> None:
    """The key "a" is retired, and no value names it any more."""
    Customer.objects.create(notes="x")
    rings(default=[entry("b"), entry("a", "retired")])
    call_command("outbox_reencrypt", stdout=StringIO())


def is_given_up() -> bool:
    return KeyFingerprint.objects.get(ring="default", kid="a").destroyed_at is not None


@pytest.mark.slow
@pytest.mark.usefixtures("unused")
@pytest.mark.usefixtures("destroys_keys")
@pytest.mark.deep_on("mysql", "sqlite", "mongodb")
def test_a_key_is_not_destroyed_if_a_process_with_an_old_keyring_uses_it_during_the_wait(
    rings: Any,
):
    token = seal(b"y", keyring().keys["a"], Customer._meta.get_field("notes").seal_context)
    waited: list[float] = []

    def old_process_writes(seconds: float) -> None:
        waited.append(seconds)
        assert is_given_up()
        put_stored(Customer.objects.create(), "notes", token)

    with pytest.raises(StillInUse, match=r"encryptionapp\.customer\.notes 1"):
        rotation.destroy("default", "a", old_process_writes)
    assert waited[0] > fingerprints.KNOWN_FOR
    assert not is_given_up()
    rings()
    Customer.objects.create(notes="the key is as it was")


@pytest.mark.slow
@pytest.mark.usefixtures("unused")
@pytest.mark.usefixtures("destroys_keys")
@pytest.mark.deep_on("mysql", "sqlite", "mongodb")
def test_a_destroy_that_is_interrupted_leaves_the_key_as_it_was():
    def interrupted(seconds: float) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        rotation.destroy("default", "a", interrupted)
    assert not is_given_up()


@pytest.mark.slow
@pytest.mark.usefixtures("unused")
@pytest.mark.usefixtures("destroys_keys")
@pytest.mark.deep_on("mysql", "sqlite", "mongodb")
def test_the_next_destroy_completes_or_undoes_a_destroy_that_was_killed():
    row = Customer.objects.get()
    anew = stored(row, "notes")
    ring = keyring()
    fingerprints.mark_destroyed(ring, ring.keys["a"], "default")
    put_stored(row, "notes", seal(b"x", ring.keys["a"], "encryptionapp.customer.notes"))
    assert Customer.objects.get().notes == "x"
    with pytest.raises(StillInUse):
        rotation.destroy("default", "a")
    assert not is_given_up()
    fingerprints.mark_destroyed(ring, ring.keys["a"], "default")
    put_stored(row, "notes", anew)
    rotation.destroy("default", "a", lambda seconds: None)
    assert is_given_up()


@pytest.mark.slow
def test_destroying_a_wrong_key_does_not_affect_the_recorded_key_with_the_same_id(rings: Any):
    Customer.objects.create(notes="x")
    rings(default=[entry("b"), wrong_entry("a", "retired")])
    Customer.objects.update(notes="y")
    with pytest.raises(WrongKey):
        rotation.destroy("default", "a")
    rings()
    Customer.objects.create(notes="z")


class Payloads:
    """A source that no model field holds."""

    name = "outbox payloads"

    def __init__(self) -> None:
        self.values = dict.fromkeys(range(5), "a")

    def databases(self) -> list[str]:
        return ["default"]

    def census(self, using: str) -> rotation.Census:
        kids = list(self.values.values())
        return rotation.Census({kid: kids.count(kid) for kid in set(kids)})

    def remaining(self, task: Task) -> int:
        return list(self.values.values()).count("a")

    def step(self, task: Task, after: int | None) -> rotation.Step:
        pks = [pk for pk in self.values if pk > (-1 if after is None else after)][: task.limit]
        self.values.update(dict.fromkeys(pks, "b"))
        return rotation.Step(pks[-1] if len(pks) == task.limit else None, len(pks))


@pytest.mark.usefixtures("destroys_keys")
@pytest.mark.deep_on("mysql", "sqlite", "mongodb")
@pytest.mark.thorough
def test_values_of_a_registered_source_are_counted_and_reencrypted_and_prevent_a_destroy(
    rings: Any,
):
    payloads = Payloads()
    rotation.register_source(payloads)
    try:
        rings(default=[entry("b"), entry("a", "retired")])
        assert rotation.sources()[-1] is payloads
        with pytest.raises(StillInUse, match="outbox payloads 5"):
            rotation.destroy("default", "a")
        out = StringIO()
        call_command("outbox_reencrypt", "outbox payloads", batch_size=2, stdout=out)
        assert "outbox payloads (default): 5 re-encrypted, 0 left" in out.getvalue()
        rotation.destroy("default", "a", lambda seconds: None)
    finally:
        del hooks.sources._finders[payloads.name]
