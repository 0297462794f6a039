"""Creating ordered deliveries inside another transaction costs the same, however many are waiting."""

import pytest
from django.db import connection, transaction

from django_outbox.consumers import consumer
from django_outbox.deliveries.destinations import store_consumers
from tests.support.databases import on_postgresql
from tests.support.receiving import foreign, receive

pytestmark = [pytest.mark.slow, on_postgresql]

AGGREGATES = 100
PAGES = """
SELECT sum(pg_stat_get_xact_blocks_fetched(oid)) FROM pg_class WHERE relname LIKE 'django_outbox_delivery%'
"""


def ask(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.description and cursor.fetchone()[0]


def pages_for_a_batch():
    with transaction.atomic():
        before = ask(PAGES)
        receive(*(foreign(aggregate=number) for number in range(AGGREGATES)))
        return ask(PAGES) - before


@pytest.fixture(autouse=True)
def ledger(transport):
    consumer("order.*", name="ledger")(print)
    store_consumers()


def test_a_backlog_does_not_slow_down_the_reader():
    ask("TRUNCATE django_outbox_delivery")  # As in a new project, the table has no statistics.
    _planning, early, *later = [pages_for_a_batch() for _ in range(14)]
    assert max(later) < 2 * early


def test_the_planners_settings_do_not_stay_in_the_transaction():
    settings = "SELECT array_agg(setting ORDER BY name) FROM pg_settings"
    with transaction.atomic():
        before = ask(settings)
        receive(foreign(aggregate=1))
        assert ask(settings) == before
