"""``migrate`` judges the stored values by the field that it leaves for them."""

import pytest
from django.db import connection, migrations, models
from django.db.migrations.recorder import MigrationRecorder
from django.db.models.functions import Lower

from django_outbox.encryption import BlindIndexField, EncryptedCharField, EncryptedDateField
from django_outbox.encryption.conversion import samples
from django_outbox.encryption.conversion.migration_guard import ValuesUnreadable
from tests.integration.encryption.conftest import put_stored, stored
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


def encrypted(context=None):
    return EncryptedCharField(max_length=20, null=True, context=context)


CREATE = create(encrypted(CONTEXT))
RENAME = migrations.RenameField("Card", "value", "number")
ADD = migrations.AddField("Card", "copied", encrypted())
COPY = migrations.RunSQL(f"UPDATE {TABLE} SET copied = value", "")
CODE = migrations.RunSQL("SELECT 1", "SELECT 1")
KEEP = f"context='{CONTEXT}'"


def applied():
    names = MigrationRecorder(connection).migration_qs.filter(name__startswith="step")
    return names.count()


def move(context):
    """Give the table to a model of another name, in the state only."""
    fields = [("id", models.BigAutoField(primary_key=True)), ("value", encrypted(context))]
    moved = migrations.CreateModel("Pass", fields, {"db_table": TABLE})
    return [migrations.SeparateDatabaseAndState([], [migrations.DeleteModel("Card"), moved])]


@pytest.mark.parametrize(
    "operations",
    [
        [RENAME, migrations.AlterField("Card", "number", encrypted())],
        alter(encrypted({"encryptionapp.Card": "another"})),
        move(None),
    ],
)
def test_a_change_of_the_context_is_refused_beforehand_unless_the_column_is_empty(operations):
    with history(CREATE, operations):
        migrate(1)
        cards(1).create(value="123")
        with pytest.raises(ValuesUnreadable, match=rf"(?s)Nothing was changed.*{KEEP}$"):
            migrate(2)
        assert (applied(), cards(1).get().value) == (1, "123")
        cards(1).update(value=None)
        assert "Warning" not in migrate(2)


def test_a_value_in_the_middle_of_a_sparse_column_is_found(monkeypatch):
    monkeypatch.setattr(samples, "ROWS", 1)
    with history(CREATE, move(None)):
        migrate(1)
        for value in (None, None, "123", None, None):
            cards(1).create(value=value)
        with pytest.raises(ValuesUnreadable):
            migrate(2)


def test_only_the_end_of_the_run_counts():
    with history(CREATE, move(None), [migrations.AlterField("Pass", "value", encrypted(CONTEXT))]):
        migrate(1)
        cards(1).create(value="123")
        assert "Warning" not in migrate(3)
        assert cards(3, "Pass").get().value == "123"
        with pytest.raises(ValuesUnreadable, match=r"outbox_reencrypt encryptionapp\.pass\.value"):
            migrate(2)
        assert "Warning" not in migrate(1)


def test_a_faked_change_can_be_corrected():
    with history(CREATE, alter(encrypted("another")), alter(encrypted(CONTEXT))):
        migrate(1)
        cards(1).create(value="123")
        migrate(2, fake=True)
        assert "Warning" not in migrate(3)


def test_a_copy_by_sql_fails_and_is_rolled_back_if_the_database_can():
    with history(CREATE, [ADD, COPY]):
        migrate(1)
        cards(1).create(value="123")
        can_undo = connection.features.can_rollback_ddl
        cure = "in Python" if can_undo else f"card.copied --from-context {CONTEXT}"
        with pytest.raises(ValuesUnreadable, match=rf"card\.copied has .*{cure}"):
            migrate(2)
        assert applied() == (1 if can_undo else 2)


def test_a_copy_in_several_migrations_is_recorded_and_its_cure_can_run():
    remove = [migrations.RemoveField("Card", "value")]
    cure = [migrations.AlterField("Card", "copied", encrypted(CONTEXT))]
    with history(CREATE, [ADD], [COPY], remove, cure):
        migrate(1)
        cards(1).create(value="123")
        with pytest.raises(ValuesUnreadable, match=KEEP):
            migrate(4)
        assert applied() == 4
        assert "Warning" not in migrate(5)
        assert cards(5).get().copied == "123"


def test_a_copy_into_a_type_that_cannot_read_the_values_fails():
    add = migrations.AddField("Card", "copied", EncryptedDateField(null=True, context=CONTEXT))
    with history(CREATE, [add, COPY, migrations.RemoveField("Card", "value")]):
        migrate(1)
        cards(1).create(value="123")
        with pytest.raises(ValuesUnreadable, match="EncryptedDateField"):
            migrate(2)


def test_a_migration_may_convert_the_context_itself():
    values = {}

    def read(apps, editor):
        values.update(apps.get_model("encryptionapp", "Card").objects.values_list("pk", "value"))

    def write(apps, editor):
        for pk, value in values.items():
            apps.get_model("encryptionapp", "Card").objects.filter(pk=pk).update(value=value)

    change = alter(encrypted("another"))
    with history(CREATE, [migrations.RunPython(read), *change], [migrations.RunPython(write)]):
        migrate(1)
        cards(1).create(value="123")
        assert "Warning" not in migrate(3)
        assert cards(3).get().value == "123"


def test_a_run_is_blamed_for_the_values_that_it_damages_and_for_no_others():
    cut = migrations.RunSQL(f"UPDATE {TABLE} SET value = SUBSTR(value, 1, 50)")
    with history(
        CREATE, [ADD], [RENAME, CODE, migrations.RenameField("Card", "number", "value")], [cut]
    ):
        migrate(2)
        row = cards(2).create(value="123", copied="456")
        put_stored(row, "copied", stored(row, "value"))
        cards(2).create(value="a value of some size")
        assert "Warning: encryptionapp.card.copied" in migrate(3)
        with pytest.raises(ValuesUnreadable, match=r"card\.value has a value that is damaged"):
            migrate(4)


@pytest.mark.parametrize("edit", ["SUBSTR(value, 1, 20)", "UPPER(value)"])
def test_a_run_is_blamed_for_a_value_that_no_longer_looks_like_a_token(edit):
    with history(CREATE, [migrations.RunSQL(f"UPDATE {TABLE} SET value = {edit}")]):
        migrate(1)
        cards(1).create(value="123")
        with pytest.raises(ValuesUnreadable, match=r"card\.value has a value that is damaged"):
            migrate(2)


def test_a_run_may_clear_values_or_replace_them_with_plaintext():
    replace = f"UPDATE {TABLE} SET value = CASE WHEN id = 1 THEN 'none' END"
    with history(CREATE, [migrations.RunSQL(replace)]):
        migrate(1)
        for pk in (1, 2):
            cards(1).create(pk=pk, value="123")
        assert "contains plaintext" in migrate(2)


def test_the_cost_does_not_grow_with_the_table(monkeypatch):
    monkeypatch.setattr(samples, "VALUES", 2)
    opened, open_any = set(), samples.open_any
    monkeypatch.setattr(samples, "open_any", lambda raw, *a: opened.add(raw) or open_any(raw, *a))
    with history(CREATE, [CODE], [migrations.AddField("Card", "n", models.TextField(null=True))]):
        migrate(1)
        for _ in range(9):
            cards(1).create(value="123")
        migrate(2)
        assert len(opened) == 4
        opened.clear()
        migrate(3)
        assert not opened


def test_a_run_without_the_keys_warns_that_it_could_not_verify_another_context(settings):
    with history(CREATE, move(None)):
        migrate(1)
        cards(1).create(value="123")
        settings.OUTBOX_ENCRYPTION = {}
        assert "check --database" in migrate(2)


def test_a_new_field_and_its_index_find_the_existing_rows():
    add = migrations.AddField("Card", "phone", EncryptedCharField(max_length=9, blank=True))
    with history(CREATE, [add, migrations.AddField("Card", "index", BlindIndexField("phone"))]):
        assert "Warning" not in migrate(2)
        migrate(1)
        cards(1).create()
        assert "Warning" not in migrate(2)
        assert cards(2).filter(index__isnull=False, phone="").count() == 1


def test_plaintext_that_is_left_gets_a_warning_unless_a_setting_allows_it(rings):
    with history(create(models.TextField(null=True)), [ADD, COPY]):
        migrate(1)
        cards(1).create(value="123")
        assert "Card.copied (default) contains plaintext" in migrate(2)
        migrate(1)
        rings(ALLOW_PLAINTEXT=["encryptionapp.card.copied"])
        assert "Warning" not in migrate(2)


def test_a_constraint_that_went_with_its_blind_index_gets_a_warning():
    index = migrations.AddField("Card", "index", BlindIndexField("value"))
    unique = models.UniqueConstraint(Lower("branch"), "index", name="once_in_a_branch")
    branch = migrations.AddField("Card", "branch", models.CharField(max_length=9, null=True))
    again = migrations.AddField("Card", "index", BlindIndexField("number"))
    with history(
        [*CREATE, branch, index, migrations.AddConstraint("Card", unique)],
        [migrations.RemoveField("Card", "index"), RENAME, again],
    ):
        assert "Warning" not in migrate(1)
        # MariaDB has no such constraints, and SQLite refuses to drop their column.
        if connection.vendor == "postgresql":
            assert "once_in_a_branch" in migrate(2)


def test_looking_ahead_does_not_change_the_migrations():
    code = models.CharField(max_length=9, unique=True, null=True)
    parent = models.ForeignKey("encryptionapp.Card", models.CASCADE, to_field="code", null=True)
    add = [migrations.AddField("Card", "code", code), migrations.AddField("Card", "parent", parent)]
    with history([*CREATE, *add], [migrations.RenameField("Card", "code", "key")]):
        migrate(2)
        assert applied() == 2
