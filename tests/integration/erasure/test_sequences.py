"""In any sequence of operations, only erased persons are unreadable, and they always are.

Set ``TEST_ERASURE_SEQUENCES`` to run more sequences, and other ones each time::

    TEST_ERASURE_SEQUENCES=1000 pytest -m "not deep" tests/integration/erasure/test_sequences.py
"""

import os
import shutil
import sqlite3
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from itertools import count
from uuid import UUID, uuid4

import pytest
from django.conf import settings
from django.core.management import CommandError
from django.db import connection, models, transaction
from django.test import override_settings
from hypothesis import settings as hypothesis_settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from django_outbox import Message, enqueue
from django_outbox.consumers import process_once
from django_outbox.encryption import (
    BlindIndexField,
    EncryptedTextField,
    Erased,
    erase,
    is_erased,
    keyring,
)
from django_outbox.encryption.erasure.checks import check_journal
from django_outbox.encryption.exceptions import (
    EncryptionError,
    ErasureRefused,
    InvalidSubject,
    SubjectErased,
)
from django_outbox.encryption.guards.queries import stored_text
from django_outbox.event_types.reading import read_message
from tests.integration.encryption.conftest import entry
from tests.integration.erasure.conftest import OWN, SHARED, received, run
from tests.support.aliases import point_default_at
from tests.support.tables import empty_tables

SEQUENCES = os.environ.get("TEST_ERASURE_SEQUENCES")
KEYS = "django_outbox_encryption"
choice = st.integers(0, 5)


def upsert(row, *more):
    type(row).objects.bulk_create(
        [type(row)(number=row.number, text=row.text, **{n: getattr(row, n) for n in more})],
        update_conflicts=True,
        unique_fields=["number"],
        update_fields=["text", *more],
    )


def unloaded(row):
    return type(row)(pk=row.pk, text=row.text)


WRITES = {
    "save": lambda row: row.save(),
    "update_fields": lambda row: row.save(update_fields=["text"]),
    "update_fields, not loaded": lambda row: unloaded(row).save(update_fields=["text"]),
    "bulk_update": lambda row: type(row).objects.bulk_update([row], ["text"]),
    "bulk_update, not loaded": lambda row: type(row).objects.bulk_update([unloaded(row)], ["text"]),
    "upsert": lambda row: upsert(row, "uid"),
    "upsert without the id": upsert,
    "update_or_create": lambda row: type(row).objects.update_or_create(
        number=row.number, defaults={"text": row.text}
    ),
}


@dataclass(frozen=True)
class Row:
    """What a row should hold. ``text`` is None once it is erased."""

    model: type
    uid: UUID | None
    text: str | None
    #: The person whose key encrypts the text.
    key: UUID

    @property
    def owner(self):
        return self.uid or self.key


class Clinic(RuleBasedStateMachine):
    def __init__(self, member, note, folder, empty):
        super().__init__()
        self.member, self.note, self.folder = member, note, folder
        empty.backup(connection.connection)
        shutil.rmtree(folder / "journal", ignore_errors=True)
        self.overridden = ExitStack()
        self.numbers = count(1)
        self.persons, self.erased = [], set()
        self.rows, self.events = {}, []
        #: Ciphertext as a backup or a log of the database would keep it, with its person.
        self.ciphertexts = []
        self.primary, self.destroyed = 1, 0
        self.backup, self.saved = sqlite3.connect(":memory:"), None

    def teardown(self):
        self.backup.close()
        self.overridden.close()

    def new_person(self):
        self.persons.append(UUID(int=len(self.persons) + 1))
        return self.persons[-1]

    def pick(self, index, model=None):
        numbers = [n for n, row in self.rows.items() if model in (None, row.model)]
        number = numbers[index % len(numbers)]
        return self.rows[number].model.objects.get(number=number), self.rows[number]

    def store(self, write, number, row):
        """Run a write, which must fail if and only if it stores text for an erased person."""
        if row.text is not None and row.owner in self.erased:
            with pytest.raises((SubjectErased, InvalidSubject)):
                write()
            return
        write()
        self.rows[number] = replace(row, key=row.owner)
        field = row.model._meta.get_field("text")
        texts = row.model.objects.values_list(stored_text(field), flat=True)
        self.ciphertexts.append((field, texts.get(number=number), row.owner))

    def create(self, model, uid, in_bulk=False):
        number = next(self.numbers)
        new = model(number=number, uid=uid, text=f"text {number}")
        write = (lambda: model.objects.bulk_create([new])) if in_bulk else new.save
        self.store(write, number, Row(model, uid, new.text, uid))

    @initialize(persons=st.integers(2, 3), with_backup=st.booleans())
    def begin(self, persons, with_backup):
        for _ in range(persons):
            self.new_person()
        for uid in self.persons[:2]:
            self.create(self.member, uid)
            self.create(self.note, uid)
        if with_backup:
            self.take_backup()

    @rule(person=choice, in_bulk=st.booleans())
    def add_row(self, person, in_bulk):
        uid = self.persons[person % len(self.persons)]
        self.create(self.note if self.members(uid) else self.member, uid, in_bulk)

    @rule(index=choice, how=st.sampled_from(list(WRITES)))
    def write(self, index, how):
        instance, row = self.pick(index)
        if row.uid is None and (row.text is None or how.startswith("upsert")):
            return  # Nothing says whose the new text would be.
        instance.text = f"text {next(self.numbers)}"
        self.store(lambda: WRITES[how](instance), instance.number, replace(row, text=instance.text))

    @rule(person=choice, topic=st.sampled_from([OWN, SHARED]))
    def send_event(self, person, topic):
        uid = self.persons[person % len(self.persons)]
        send = transaction.atomic()(lambda: enqueue(topic, {"uid": str(uid), "name": "a name"}))
        if uid in self.erased:
            with pytest.raises(SubjectErased):
                send()
        else:
            self.events.append((send(), uid))

    @rule(index=choice)
    def copy(self, index):
        instance, row = self.pick(index)
        if row.uid is not None:
            instance.pk, instance.number = None, next(self.numbers)
            self.store(instance.save, instance.number, row)

    def members(self, uid):
        return [n for n, row in self.rows.items() if (row.model, row.uid) == (self.member, uid)]

    @precondition(lambda self: any(self.members(uid)[1:] for uid in self.persons))
    @rule()
    def give_copies_their_own_ids(self):
        for number in [n for uid in self.persons for n in self.members(uid)[1:]]:
            self.rows[number] = replace(self.rows[number], uid=self.new_person())
            self.member.objects.filter(number=number).update(uid=self.rows[number].uid)

    @rule(index=choice, person=choice, with_save=st.booleans())
    def merge(self, index, person, with_save):
        instance, row = self.pick(index, self.note)
        instance.uid = self.persons[person % len(self.persons)]
        if with_save:
            self.store(instance.save, instance.number, replace(row, uid=instance.uid))
        elif instance.uid not in self.erased:  # update() cannot be validated.
            self.note.objects.filter(pk=instance.pk).update(uid=instance.uid)
            self.rows[instance.number] = replace(row, uid=instance.uid)

    @rule(index=choice)
    def set_null(self, index):
        instance, row = self.pick(index, self.note)
        self.note.objects.filter(pk=instance.pk).update(uid=None)
        self.rows[instance.number] = replace(row, uid=None)

    def is_refused(self, uid):
        moved = [row for row in self.rows.values() if row.text and row.key == uid != row.owner]
        return uid not in self.erased and bool(moved or self.members(uid)[1:])

    @rule(person=choice, then=st.sampled_from(["return", "write", "raise"]))
    def erase_in_a_handler(self, person, then):
        """The message counts as handled if and only if the person is erased afterwards."""
        uid = self.persons[person % len(self.persons)]
        number = next(self.numbers)

        def handler(message):
            erase(("patient", uid))
            if then == "write":
                self.note.objects.create(number=number, uid=uid, text="closed")
            elif then == "raise":
                raise ZeroDivisionError

        message = Message(id=uuid4(), topic="account.closed", body="{}", source="/")
        try:
            process_once("closer", message, handler)
        except ErasureRefused, SubjectErased, ZeroDivisionError:
            is_handled = False
        else:
            is_handled = True
        if then == "return":
            assert is_handled is not self.is_refused(uid)
        else:
            assert not is_handled
        if is_handled:
            self.erased.add(uid)
            self.expect_erasures()
        assert is_erased(("patient", uid)) is (uid in self.erased)

    @rule(person=choice)
    def erase(self, person):
        uid = self.persons[person % len(self.persons)]
        if self.is_refused(uid):
            with pytest.raises(ErasureRefused):
                erase(("patient", uid))
        else:
            erase(("patient", uid))
            self.erased.add(uid)
            self.expect_erasures()

    def expect_erasures(self):
        for number, row in self.rows.items():
            if row.owner in self.erased:
                self.rows[number] = replace(row, text=None)
            elif row.key in self.erased:
                self.rows[number] = replace(row, key=row.owner)

    def set_keyring(self):
        older = [
            entry(f"s{n}", "destroyed" if n <= self.destroyed else "retired")
            for n in range(1, self.primary)
        ]
        options = settings.OUTBOX_ENCRYPTION
        rings = {**options["KEYRINGS"], "subjects": " ".join([entry(f"s{self.primary}"), *older])}
        self.overridden.enter_context(
            override_settings(OUTBOX_ENCRYPTION={**options, "KEYRINGS": rings})
        )

    @rule(step=st.sampled_from(["reencrypt", "rotate", "new keys"]), destroy=st.booleans())
    def rotate(self, step, destroy):
        self.primary += step != "reencrypt"
        self.set_keyring()
        options = ["--database", "default", "--skip-checks", *["--new-keys"] * (step == "new keys")]
        run("outbox_reencrypt", "clinic.member", "clinic.note", KEYS, *options)
        self.rows = {number: replace(row, key=row.owner) for number, row in self.rows.items()}
        if destroy:
            run("dumpdata", f"{KEYS}.SubjectKey", "--output", str(self.folder / "keys.json"))
            self.destroyed = self.primary - 1
            self.set_keyring()

    @rule()
    def take_backup(self):
        connection.connection.backup(self.backup)
        self.saved = dict(self.rows), list(self.events), self.primary

    @precondition(lambda self: self.saved)
    @rule()
    def restore(self):
        rows, events, primary = self.saved
        self.backup.backup(connection.connection)
        self.rows, self.events = dict(rows), list(events)
        if primary <= self.destroyed:
            # The erasures are final, so nothing can save a value that uses an erased person's key.
            for number, row in rows.items():
                if row.key in self.erased:
                    self.rows[number] = replace(row, text=None)
        self.erase_again()
        if self.destroyed:
            run("loaddata", str(self.folder / "keys.json"))
        assert check_journal(databases=["default"]) == []
        self.expect_erasures()

    @precondition(lambda self: self.saved)
    @rule(of_notes=st.booleans())
    def restore_one_table(self, of_notes):
        model = self.note if of_notes else self.member
        table = model._meta.db_table
        columns = "id, number, uid, text"
        stored = self.backup.execute(f"SELECT {columns} FROM {table}").fetchall()
        connection.connection.execute(f"DELETE FROM {table}")
        connection.connection.executemany(
            f"INSERT INTO {table} ({columns}) VALUES (?, ?, ?, ?)", stored
        )
        self.rows = {n: row for n, row in self.rows.items() if row.model is not model}
        for number, row in self.saved[0].items():
            if row.model is model:  # The erased keys do not come back, whoever needs them.
                self.rows[number] = replace(row, text=None) if row.key in self.erased else row
        self.erase_again()
        assert check_journal(databases=["default"]) == []
        self.expect_erasures()

    def erase_again(self):
        try:
            run("outbox_erase", "--again")
        except CommandError:
            assert any(self.members(uid)[1:] for uid in self.erased)
            self.give_copies_their_own_ids()
            run("outbox_erase", "--again")

    @invariant()
    def only_erased_persons_are_unreadable(self):
        found = {
            number: None if isinstance(text, Erased) else text
            for model in (self.member, self.note)
            for number, text in model.objects.values_list("number", "text")
        }
        assert found == {number: row.text for number, row in self.rows.items()}
        for model in (self.member, self.note):
            indexed = model.objects.exclude(index=None).values_list("number", flat=True)
            assert all(self.rows[number].text for number in indexed)
        for message, uid in self.events:
            name = read_message(received(message)).payload["name"]
            assert isinstance(name, Erased) if uid in self.erased else name == "a name"
        for field, text, uid in self.ciphertexts:
            if uid in self.erased:
                with pytest.raises(EncryptionError):
                    field.decrypt(text, keyring())


@pytest.fixture
def database(database):
    """Use SQLite, even in the quick suite, because it restores a backup in milliseconds."""
    point_default_at("sqlite")
    empty_tables()


@pytest.mark.slow
@pytest.mark.timeout(120 + 5 * int(SEQUENCES or 0))
def test_only_erased_persons_are_unreadable(define, topics, tmp_path):
    member, note = (
        define(
            name,
            number=models.IntegerField(unique=True),
            uid=uid,
            text=EncryptedTextField(subject=("patient", "uid")),
            index=BlindIndexField("text"),
        )
        for name, uid in (
            ("Member", models.UUIDField(default=uuid4)),
            ("Note", models.UUIDField(null=True)),
        )
    )
    connection.connection.execute("PRAGMA synchronous = OFF")
    options = hypothesis_settings(
        max_examples=int(SEQUENCES or 6),
        stateful_step_count=20,
        derandomize=not SEQUENCES,
        database=None,
    )
    with closing(sqlite3.connect(":memory:")) as empty:
        connection.connection.backup(empty)
        run_state_machine_as_test(lambda: Clinic(member, note, tmp_path, empty), settings=options)
