"""A query on an encrypted field gives what it gives on a plain twin of the table, or is refused.

By default, a few seeded sequences run. After you change blind indexes or keys, run more::

    TEST_SEQUENCES=200 TEST_SEED=1000 pytest -m deep tests/contract/model/lookups/test_lookups.py -s

A failure lists its steps, and the ``TEST_SEED`` that repeats it. To extend the model, add a request to
``shop.py`` and ``twin.py``, or a story to ``stories.py``. Afterwards, run ``plant.py``.
"""

import os
import sys

import pytest
from django.db import connection

from tests.contract.model.lookups import stories
from tests.support import forks
from tests.support.databases import on_mysql, on_postgresql, on_postgresql_and_mysql
from tests.support.small_project import own_database

SEED = int(os.environ.get("TEST_SEED", "100"))
SEQUENCES = int(os.environ.get("TEST_SEQUENCES", "60"))

pytestmark = pytest.mark.slow


def run(vendor, seeds):
    """Run the sequences in another process, because the shop has its own settings."""
    with own_database(vendor) as url:
        command = [sys.executable, "-m", stories.__name__, url, *map(str, seeds)]
        assert forks.run(command).returncode == 0


@on_postgresql
def test_a_sample_of_sequences_agrees_with_the_twin(database):
    run("postgresql", stories.SAMPLE)


@on_mysql
def test_a_rotation_agrees_with_the_twin_on_mysql(database):
    run("mysql", [4])


@pytest.mark.deep
@pytest.mark.timeout(60 * SEQUENCES)
@on_postgresql_and_mysql
def test_many_sequences_agree_with_the_twin(database):
    run(connection.vendor, range(SEED, SEED + SEQUENCES))
