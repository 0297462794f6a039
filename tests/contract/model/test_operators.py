"""Run the fixed sequences of ``operators.py``, and check that they reach every state."""

from collections import Counter
from itertools import product

import pytest
from django.db.models import Q

from django_outbox.deliveries import conditions
from tests.contract.model.operators import (
    ACTIONS,
    STATES,
    apply_actions,
)
from tests.contract.model.project import project
from tests.contract.model.reference import CONSUMER
from tests.support.databases import on_postgresql

pytestmark = pytest.mark.slow


@on_postgresql
@pytest.mark.parametrize(("place", "state"), [(at, it) for at in STATES for it in STATES[at]])
def test_every_action_is_right_in_the_state(place, state, database, monkeypatch):
    seen = Counter()
    with project(monkeypatch):
        apply_actions(place, state, seen)
    assert set(product([place], [state], ACTIONS[place])) <= seen.keys()


def test_no_state_of_a_delivery_is_left_out():
    filters = {name.lower() for name, it in vars(conditions).items() if isinstance(it, Q)}
    parts = {name for name in filters if name.startswith(("_", "is_"))} | {"open", "unleased"}
    assert filters - parts <= STATES[CONSUMER].keys()
