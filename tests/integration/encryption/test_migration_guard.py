"""No migration destroys ciphertext, in either direction."""

from contextlib import closing
from datetime import UTC, datetime

import pytest
from django.db import connection, migrations, models

from django_outbox.encryption import (
    BlindIndexField,
    EncryptedBooleanField,
    EncryptedCharField,
    EncryptedDateField,
    EncryptedDateTimeField,
    EncryptedDecimalField,
    EncryptedIntegerField,
)
from django_outbox.encryption.conversion import alterations, migration_guard
from django_outbox.encryption.conversion.migration_guard import AlterationRefused
from tests.integration.encryption.conftest import put_stored
from tests.integration.encryption.history import (
    CONTEXT,
    TABLE,
    alter,
    cards,
    create,
    history,
    migrate,
)
from tests.support.databases import on_every_database

pytestmark = [
    pytest.mark.slow,
    on_every_database,
    pytest.mark.usefixtures("database"),
]

PLAIN = models.CharField(max_length=20, null=True)
ENCRYPTED = EncryptedCharField(max_length=20, null=True, context=CONTEXT)


def encrypt(*normalisers):
    index = BlindIndexField("value", normalisers=normalisers)
    return [*alter(ENCRYPTED), migrations.AddField("Card", "index", index)]


ENCRYPT = encrypt("case_sensitive")


@pytest.mark.parametrize("earlier", [[], [migrations.RunPython(lambda *args: None)]])
@pytest.mark.parametrize("normalisers", [(), ("strip",)])
def test_a_column_that_ignores_case_needs_an_index_that_says_how_to_compare(earlier, normalisers):
    collation = {"mysql": "utf8mb4_general_ci", "sqlite": "NOCASE"}.get(connection.vendor)
    if collation is None:
        collation = "ignoring_case"
        with connection.cursor() as cursor:
            cursor.execute(
                "CREATE COLLATION IF NOT EXISTS ignoring_case"
                " (provider = icu, locale = 'und-u-ks-level2', deterministic = false)"
            )
    plain = models.CharField(max_length=20, null=True, db_collation=collation)
    with history(create(plain), earlier, encrypt(*normalisers)):
        migrate(1)
        cards(1).create(value="Ada")
        with pytest.raises(AlterationRefused, match="case_sensitive"):
            migrate(3)
        assert cards(1).get(value="ADA").value == "Ada"


@pytest.mark.parametrize("normaliser", ["casefold", "digits", "case_sensitive", None])
def test_a_column_is_encrypted_if_its_way_to_compare_is_clear(normaliser):
    collation = "utf8mb4_bin" if connection.vendor == "mysql" and not normaliser else None
    plain = models.CharField(max_length=20, null=True, db_collation=collation)
    with history(create(plain), encrypt(normaliser or "strip")):
        migrate(1)
        cards(1).create(value="1")
        assert "step2... OK" in migrate(2)


@pytest.mark.parametrize("earlier", [[], [migrations.RunPython(lambda *args: None)]])
def test_a_column_that_is_not_text_is_not_converted_beside_old_code(rings, earlier):
    if connection.vendor == "sqlite":
        pytest.skip("SQLite cannot list its connections")
    steps = create(models.BooleanField()), earlier, alter(EncryptedBooleanField())
    rings(WRITE_PLAINTEXT=[CONTEXT])
    with history(*steps), closing(connection.copy()) as site:
        site.ensure_connection()
        migrate(1)
        cards(1).create(value=False)
        with pytest.raises(AlterationRefused, match="others are connected"):
            migrate(3)
        assert cards(1).get().value is False
        rings(ALLOW_PLAINTEXT=[CONTEXT])
        migrate(3)
        assert cards(3).get().value is False


def test_a_stopped_site_may_write_plaintext_into_a_column_that_was_not_text(rings, monkeypatch):
    monkeypatch.setattr(migration_guard, "has_other_sessions", lambda connection: False)
    rings(WRITE_PLAINTEXT=[CONTEXT])
    with history(create(models.BooleanField()), [], alter(EncryptedBooleanField())):
        migrate(1)
        cards(1).create(value=False)
        assert "BooleanField misread" in migrate(3)
        assert cards(3).get().value is False


def test_a_rollback_is_refused_before_its_first_step_even_across_renames():
    later = [
        migrations.RunPython(migrations.RunPython.noop, migrations.RunPython.noop),
        migrations.RenameField("Card", "value", "number"),
        migrations.RenameModel("Card", "Pass"),
    ]
    with history(create(PLAIN), alter(ENCRYPTED), later):
        migrate(3)
        cards(3, "Pass").create(number="123")
        with pytest.raises(AlterationRefused, match=r"outbox_decrypt encryptionapp\.pass\.number"):
            migrate(1)
        assert cards(3, "Pass").get().number == "123"
        assert "FAKED" in migrate(1, fake=True)


@pytest.mark.parametrize(
    "operations",
    [
        alter(PLAIN),
        alter(models.IntegerField(null=True)),
        alter(models.JSONField(null=True)),
        [migrations.SeparateDatabaseAndState(alter(PLAIN), alter(PLAIN))],
    ],
)
def test_a_migration_to_a_type_that_cannot_hold_ciphertext_needs_an_empty_column(operations):
    with history(create(ENCRYPTED), operations):
        migrate(1)
        cards(1).create(value="123")
        with pytest.raises(AlterationRefused, match=CONTEXT):
            migrate(2)
        assert cards(1).get().value == "123"
        cards(1).update(value=None)
        assert "Warning" not in migrate(2)


@pytest.mark.parametrize("wide", [models.TextField(), models.CharField(max_length=200)])
def test_a_field_does_not_become_plain_while_it_has_ciphertext(wide):
    to_plain = [migrations.RemoveField("Card", "index"), *alter(wide)]
    for steps, start, end in (
        ([create(wide), ENCRYPT, to_plain], 2, 3),
        ([create(wide), ENCRYPT], 2, 1),
    ):
        with history(*steps):
            migrate(start)
            row = cards(start).create(value="123")
            with pytest.raises(AlterationRefused, match="Nothing was changed"):
                migrate(end)
            assert cards(start).get(value="123").pk == row.pk
            put_stored(row, "value", "123")
            assert "Warning" not in migrate(end)


@pytest.mark.parametrize("wide", [models.TextField(), models.CharField(max_length=200)])
def test_a_plain_field_that_code_may_decrypt_gets_a_warning_and_cannot_be_shortened(wide):
    code = migrations.RunPython(lambda *args: None, lambda *args: None)
    with history(create(ENCRYPTED), [*alter(wide), code], alter(PLAIN)):
        migrate(1)
        cards(1).create(value="123")
        assert f"Warning: {CONTEXT}" in migrate(2)
        with pytest.raises(AlterationRefused):
            migrate(3)
        migrate(1)
        assert cards(1).get().value == "123"


def in_the_state_only(field):
    return [migrations.SeparateDatabaseAndState(state_operations=alter(field))]


def beside_sql(field):
    return [migrations.RunSQL("SELECT 1", "SELECT 1", state_operations=alter(field))]


@pytest.mark.parametrize("declare", [in_the_state_only, beside_sql])
def test_an_alteration_that_bypasses_the_schema_editor_is_inspected_too(declare):
    code = [migrations.RunPython(lambda *args: None, lambda *args: None)]
    with history(create(EncryptedDateTimeField()), code, declare(EncryptedDateField())):
        migrate(1)
        cards(1).create(value=datetime(2020, 1, 2, tzinfo=UTC))
        with pytest.raises(AlterationRefused, match="EncryptedDateField"):
            migrate(3)
    with history(create(models.TextField(null=True)), declare(ENCRYPTED), declare(ENCRYPTED)):
        migrate(3)
        cards(3).create(value="123")
        assert migrate(1).count(f"Warning: {CONTEXT}") == 1


def test_sql_that_declares_a_shorter_field_is_not_reversed_over_ciphertext():
    with history(create(ENCRYPTED), in_the_state_only(PLAIN), beside_sql(ENCRYPTED)):
        migrate(3)
        cards(3).create(value="123")
        with pytest.raises(AlterationRefused, match="Nothing was changed"):
            migrate(2)
        assert cards(3).get().value == "123"


def test_a_declared_alteration_is_inspected_after_other_sql_of_its_migration():
    other = [migrations.RunSQL("SELECT 1", "SELECT 1")]
    with history(
        create(ENCRYPTED), in_the_state_only(PLAIN), other + beside_sql(ENCRYPTED) + other
    ):
        migrate(3)
        cards(3).create(value="123")
        with pytest.raises(AlterationRefused, match="The column was not changed"):
            migrate(2)
        assert cards(3).get().value == "123"


def test_the_state_can_catch_up_with_a_decrypted_column_that_sql_has_changed():
    number = models.IntegerField(null=True, db_column="number")
    in_the_database = [migrations.SeparateDatabaseAndState(database_operations=alter(number))]
    with history(create(ENCRYPTED), in_the_database, in_the_state_only(number)):
        migrate(1)
        cards(1).create(value=None)
        migrate(2)
        migrate(3)
        assert cards(3).get().value is None


def test_the_state_can_catch_up_with_a_plain_column_that_has_another_type():
    number = models.IntegerField(null=True)
    with history(create(number), in_the_state_only(PLAIN), in_the_state_only(number)):
        migrate(1)
        cards(1).create(value=1)
        migrate(2)
        migrate(3)
        assert cards(3).get().value == 1


def test_a_change_of_the_encrypted_type_is_refused_only_if_a_value_would_be_unreadable():
    with history(create(EncryptedDateTimeField()), alter(EncryptedDateField())):
        migrate(1)
        cards(1).create(value=datetime(2020, 1, 2, tzinfo=UTC))
        with pytest.raises(AlterationRefused, match="EncryptedDateField"):
            migrate(2)
    with history(create(ENCRYPTED), alter(EncryptedIntegerField())):
        migrate(1)
        cards(1).create(value="123")
        migrate(2)
        assert cards(2).get().value == 123


@pytest.mark.parametrize(
    ("old", "new", "value"),
    [
        (EncryptedDateField(), EncryptedDateTimeField(), "1990-05-17"),
        (ENCRYPTED, EncryptedIntegerField(), "007"),
        (*(EncryptedDecimalField(max_digits=6, decimal_places=n) for n in (2, 3)), "1.5"),
    ],
)
def test_a_change_that_hides_values_from_their_blind_index_is_refused(old, new, value):
    with history(create(old), ENCRYPT[-1:], alter(new)):
        migrate(2)
        row = cards(2).create(value=value)
        with pytest.raises(AlterationRefused, match="no longer find"):
            migrate(3)
        assert cards(2).get(value=value).pk == row.pk


@pytest.mark.parametrize(
    ("value", "before"), [("7", []), ("007", [migrations.RemoveField("Card", "index")])]
)
def test_an_indexed_type_can_change_if_the_tags_stay_right_or_the_index_goes(value, before):
    change = [*before, *alter(EncryptedIntegerField(null=True))]
    with history(create(ENCRYPTED), ENCRYPT[-1:], change):
        migrate(2)
        cards(2).create(value=value)
        migrate(3)
        assert cards(3).get().value == 7


def test_a_rollback_that_replaces_the_ciphertext_itself_is_judged_by_its_result():
    decrypt = migrations.RunSQL("", f"UPDATE {TABLE} SET value = '123' WHERE id = 1")
    with history(create(PLAIN), ENCRYPT, [decrypt]):
        migrate(3)
        cards(3).create(id=1, value="123")
        cards(3).create(id=2, value="456")
        with pytest.raises(AlterationRefused):
            migrate(1)
        cards(2).get(id=2).delete()
        migrate(3)
        cards(3).update(value="123")
        migrate(1)
        assert cards(1).get().value == "123"


def test_plaintext_that_has_outgrown_the_old_column_is_not_cut_off():
    with history(create(PLAIN), ENCRYPT):
        migrate(2)
        put_stored(cards(2).create(), "value", "x" * 21)
        with pytest.raises(AlterationRefused, match="max_length"):
            migrate(1)


def test_a_column_with_ciphertext_can_be_dropped(database):
    remove = [migrations.RemoveField("Card", "value")]
    with history(create(models.TextField()), alter(ENCRYPTED), remove):
        for target in (3, 0):
            migrate(2)
            cards(2).all().delete()
            cards(2).create(value="123")
            assert "Warning" not in migrate(target)


@pytest.mark.parametrize("new", [PLAIN, EncryptedIntegerField(null=True)])
def test_every_batch_of_rows_is_inspected(new, monkeypatch):
    monkeypatch.setattr(alterations, "BATCH", 2)
    with history(create(ENCRYPTED), alter(new)):
        migrate(1)
        for _ in range(4):
            row = cards(1).create(value="1")
            if new is PLAIN:  # The database cannot tell this text from a token.
                put_stored(row, "value", "ob1. is how every token begins")
        cards(1).create(value="no number")
        with pytest.raises(AlterationRefused, match="holds ciphertext"):
            migrate(2)
