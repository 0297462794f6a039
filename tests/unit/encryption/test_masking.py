"""Masks say nothing of what they stand for."""

from __future__ import annotations

import pickle

import pytest

from django_outbox.encryption import Undecryptable, mask, masked, stored_values
from django_outbox.encryption.masking import MASK, StoredValue, carries_stored


@pytest.mark.parametrize("value", ["", "a", "x" * 10_000, 0, False, [], b"x"])
def test_every_value_has_the_same_mask(value: object):
    assert mask(value) == MASK


def test_none_is_shown_as_an_empty_string_and_not_as_a_mask():
    assert mask(None) == ""


def test_only_the_named_fields_are_masked():
    assert masked({"name": "Ayşe", "id": 7, "email": None}, {"name", "email"}) == {
        "name": MASK,
        "id": 7,
        "email": "",
    }


def test_an_undecryptable_value_shows_a_mask_and_not_its_token():
    value = Undecryptable("ob1.g.a.secret", "crm.customer.tax_id", "damaged")
    assert str(value) == f"{value}" == MASK
    assert "secret" not in repr(value)
    assert pickle.loads(pickle.dumps(value)) == value
    assert value != StoredValue("ob1.g.a.secret", "crm.customer.tax_id")


def test_stored_values_applies_until_its_outermost_block_ends():
    with stored_values():
        assert carries_stored()
        with stored_values():
            assert carries_stored()
        assert carries_stored()
    assert not carries_stored()
