"""A settle that does not reach the table."""

from __future__ import annotations

from datetime import timedelta
from time import monotonic
from unittest.mock import create_autospec
from uuid import uuid4

import pytest
from django.db import OperationalError

from django_outbox.databases import Database
from django_outbox.messages.batches import Batch, Claimed, Published
from django_outbox.relay.settle import settle
from tests.support.publishing import make_message


class DiskFull(Exception):
    """As psycopg names it."""

    sqlstate = "53100"


def test_a_settle_that_the_database_refuses_logs_the_cause(
    caplog: pytest.LogCaptureFixture,
) -> None:
    refused = OperationalError("could not extend file")
    refused.__cause__ = DiskFull()
    database = create_autospec(Database, instance=True, alias="default")
    database.settle.side_effect = refused
    batch = Batch(uuid4(), (Claimed(1, 1, 1, make_message()),), timedelta(minutes=1), monotonic())

    settled = settle(
        database, batch, {1: Published()}, delete_published=False, pause=lambda seconds: False
    )

    assert settled.lost == 1
    named = [each.getMessage() for each in caplog.records if ".DiskFull)" in each.getMessage()]
    assert len(named) == 2
