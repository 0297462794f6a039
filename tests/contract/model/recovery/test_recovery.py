"""Sequences that take work back and bring it back, against the rules in ``specification.py``.

The work is a durable call, a delivery, an event with a dead letter in the table, or an event for another
service. Attempts are never concurrent with other actions here.

By default, a seeded sample runs. After you change an action, try every sequence of three from every state::

    pytest -m deep tests/contract/model/recovery

To add an action, write its rule in ``specification.py`` and a method in ``projects.py``, and list it in
``search.py``. Afterwards, run ``../plant.py``.

A failure lists the shortest sequence for each disagreement. To repeat one alone, add it to ``KNOWN``.
``TEST_SEED`` chooses another sample.
"""

import logging
import os
from random import Random

import pytest
from django.db import connection

from django_outbox.consumers.registry import isolated_registry
from tests.contract.model.recovery.projects import Broker, Calls, Deliveries, OtherService
from tests.contract.model.recovery.search import STATES, Search, every_sequence
from tests.support.celery_shop import shop
from tests.support.databases import on_sqlite
from tests.support.durable_shop import durable

__all__ = ["durable", "shop"]

pytestmark = pytest.mark.parametrize("kind", STATES)

#: Every sample has these sequences, because each of them depends on a rule that few others need.
KNOWN = {
    Calls: [
        "send revoke unique",
        "schedule discard_with_reason restore cancel",
        "send discard_with_reason cancel restore",
        "send_with_deadline work wait force",
        "send_with_deadline wait work force unique",
        "send fail discard force",
        "send fail revoke requeue",
        "send fail revoke requeue_by_id work",
    ],
    Deliveries: [
        "send publish discard_with_reason restore replace",
        "send work replay force discard",
        "send fail discard replay force restore",
    ],
    Broker: [
        "send fail replay work wait_and_prune requeue_dead_letter",
        "send fail wait_and_prune requeue_dead_letter",
        "send fail discard_dead_letter replay",
    ],
    OtherService: ["send work wait replay"],
}


@pytest.fixture
def search(kind, database, request):
    if connection.vendor == "postgresql":
        with connection.cursor() as cursor:
            cursor.execute("SET synchronous_commit = off")
    logging.disable(logging.CRITICAL)
    with isolated_registry():
        yield Search(kind(request.getfixturevalue))
    logging.disable(logging.NOTSET)


def check(search, sequences):
    found = search.disagreements(sequences)
    tried = sum(len(each.after) for each in search.situations.values())
    print(f"{len(sequences)} sequences, {len(search.situations)} situations, {tried} actions run")
    if found:
        pytest.fail(
            "\n".join(["The product and the specification disagree:", *found]), pytrace=False
        )


@pytest.mark.slow
def test_a_sample_of_sequences_keeps_the_rules(kind, search):
    random = Random(os.environ.get("TEST_SEED", "0"))
    check(search, KNOWN[kind] + random.sample(every_sequence(kind), 3 * len(STATES[kind])))


@pytest.mark.deep
@pytest.mark.timeout(3600)
@on_sqlite  # It is the fastest, and the rules are the same on every database.
def test_every_sequence_of_three_actions_keeps_the_rules(kind, search):
    check(search, every_sequence(kind))
