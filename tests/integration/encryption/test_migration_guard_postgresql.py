"""The guard of ``migrate`` beside PostgreSQL's locks and row-level security."""

from contextlib import closing, contextmanager

import pytest
from django.db import OperationalError, connection, migrations, models

from django_outbox.encryption import EncryptedCharField, EncryptedIntegerField
from django_outbox.encryption.conversion import migration_guard
from django_outbox.encryption.conversion.migration_guard import AlterationRefused, ValuesUnreadable
from tests.integration.encryption.history import (
    CONTEXT,
    TABLE,
    alter,
    cards,
    create,
    history,
    migrate,
)
from tests.support import services
from tests.support.databases import on_postgresql

pytestmark = [pytest.mark.slow, on_postgresql, pytest.mark.usefixtures("database")]

PLAIN = models.CharField(max_length=20, null=True)
WIDE = models.TextField(null=True)
ENCRYPTED = EncryptedCharField(max_length=20, null=True, context=CONTEXT)


def execute(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)


def test_no_value_can_be_written_between_the_inspection_and_the_alteration(monkeypatch):
    other, exposure, blocked = connection.copy(), migration_guard.exposure, []

    def write_after_the_inspection(*args):
        with other.cursor() as cursor:
            cursor.execute("SET lock_timeout = 20")
            try:
                cursor.execute(f"INSERT INTO {TABLE} (value) VALUES (repeat('x', 50))")
            except OperationalError:
                blocked.append(True)
        return exposure(*args)

    with history(create(ENCRYPTED), alter(PLAIN)), closing(other):
        migrate(1)
        monkeypatch.setattr(migration_guard, "exposure", write_after_the_inspection)
        migrate(2)
        assert blocked == [True]


@contextmanager
def as_an_owner_who_sees_no_rows():
    role = services.session_name("outbox_owner")
    execute(
        f'CREATE ROLE "{role}"; GRANT ALL ON SCHEMA public TO "{role}";'
        f' GRANT ALL ON ALL TABLES IN SCHEMA public TO "{role}";'
        f' ALTER TABLE {TABLE} OWNER TO "{role}";'
        f" ALTER TABLE {TABLE} ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;"
        f' SET ROLE "{role}"'
    )
    try:
        yield
    finally:
        execute(
            f'RESET ROLE; REASSIGN OWNED BY "{role}" TO CURRENT_USER; DROP OWNED BY "{role}";'
            f' DROP ROLE "{role}"'
        )


@pytest.mark.parametrize(
    ("steps", "error"),
    [
        ([[], alter(PLAIN)], AlterationRefused),
        ([[*alter(WIDE), migrations.RunSQL("SELECT 1")], alter(PLAIN)], AlterationRefused),
        ([[], [migrations.RunSQL("SELECT 1"), *alter(PLAIN)]], AlterationRefused),
        ([[], alter(EncryptedIntegerField(null=True))], AlterationRefused),
        ([[], alter(EncryptedCharField(max_length=20, context="another"))], ValuesUnreadable),
    ],
)
def test_a_change_that_depends_on_hidden_values_is_refused(steps, error):
    with history(create(ENCRYPTED), *steps):
        migrate(1)
        cards(1).create(value="123")
        migrate(2)
        with as_an_owner_who_sees_no_rows(), pytest.raises(error, match="BYPASSRLS"):
            migrate(3)
        assert cards(1).get().value == "123"


@pytest.mark.parametrize(
    ("old", "new", "has_row", "warns"),
    [
        (WIDE, PLAIN, True, False),
        (ENCRYPTED, PLAIN, False, False),
        (ENCRYPTED, EncryptedCharField(max_length=40, null=True, context=CONTEXT), True, False),
        (ENCRYPTED, WIDE, True, True),
        (WIDE, ENCRYPTED, True, True),
    ],
)
def test_row_level_security_does_not_block_a_change_that_loses_nothing(old, new, has_row, warns):
    with history(create(old), alter(new)):
        migrate(1)
        if has_row:
            cards(1).create(value="123")
        with as_an_owner_who_sees_no_rows():
            assert ("row-level security" in migrate(2)) is warns
