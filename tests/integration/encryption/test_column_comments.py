"""The ``db_comment`` of an encrypted field can be changed although it has a blind index."""

import pytest
from django.db import connection, migrations, models
from django.db.migrations.state import ProjectState

from django_outbox.encryption import BlindIndexField, EncryptedTextField
from tests.support.databases import on_postgresql

pytestmark = [on_postgresql, pytest.mark.usefixtures("database")]


def migrate(state, operation):
    migration = migrations.Migration("step", "commented")
    migration.operations = [operation]
    with connection.schema_editor() as editor:
        return migration.apply(state, editor)


def described(column):
    with connection.cursor() as cursor:
        columns = connection.introspection.get_table_description(cursor, "commented_card")
    return next((each.comment, bool(each.null_ok)) for each in columns if each.name == column)


def test_a_comment_is_added_changed_and_removed():
    fields = [
        ("id", models.AutoField(primary_key=True)),
        ("number", EncryptedTextField()),
        ("index", BlindIndexField("number", unique=True)),
    ]
    state = migrate(ProjectState(), migrations.CreateModel("Card", fields))
    try:
        for comment, null in (("Ada's", False), ("other", True), (None, True)):
            field = EncryptedTextField(db_comment=comment, null=null)
            state = migrate(state, migrations.AlterField("Card", "number", field))
            assert described("number") == (comment, null)
        index = BlindIndexField("number", unique=True, db_comment="a hash")
        state = migrate(state, migrations.AlterField("Card", "index", index))
        assert described("index")[0] == "a hash"
    finally:
        migrate(state, migrations.DeleteModel("Card"))
