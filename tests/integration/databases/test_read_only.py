"""Whether a server refuses to write, in the words of each version of MySQL and MariaDB."""

from __future__ import annotations

from typing import Any

import pytest
from django.db import connection

from django_outbox.databases import Database
from django_outbox.encryption.scanning.locations import is_replica
from tests.support.databases import on_mysql

pytestmark = on_mysql


@pytest.mark.parametrize(
    ("answer", "is_read_only"),
    [("0", False), ("1", True), ("'OFF'", False), ("'ON'", True), ("'NO_LOCK'", True)],
)
def test_mariadb_12_answers_by_a_word(database: Database, answer: str, is_read_only: bool) -> None:
    def answering(execute: Any, sql: str, *more: Any) -> Any:
        return execute(sql.replace("@@GLOBAL.read_only", answer), *more)

    with connection.execute_wrapper(answering):
        assert database.is_read_only is is_read_only
        assert is_replica("default") is is_read_only
    assert not database.is_read_only
