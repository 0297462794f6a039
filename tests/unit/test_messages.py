"""What identifies an event."""

from __future__ import annotations

from uuid import NAMESPACE_URL, UUID, uuid1, uuid4, uuid5

import pytest

from django_outbox import Message
from django_outbox.messages import event_identity

DERIVED = str(uuid5(NAMESPACE_URL, "https://shop.example/orders/1"))
SPELLINGS = ["{0}", "{{{0}}}", "urn:uuid:{0}", "URN:UUID:{0}"]


def spelled(text: str) -> list[str]:
    written = [spelling.format(text) for spelling in SPELLINGS]
    return [*written, *(each.upper() for each in written), text.replace("-", "")]


@pytest.mark.parametrize("text", [str(uuid4()), "01890a5d-ac96-774b-bcce-b302099a8057"])
def test_a_random_uuid_is_its_own_identity_in_any_spelling_and_from_any_source(text):
    found = {event_identity(source, each) for source in ("/a", "/b") for each in spelled(text)}
    assert found == {UUID(text)}


@pytest.mark.parametrize("text", [DERIVED, str(uuid1()), str(UUID(int=7))])
def test_the_identity_of_a_uuid_that_is_not_random_depends_on_its_source(text):
    by_source = [{event_identity(source, each) for each in spelled(text)} for source in ("a", "b")]
    assert [len(found) for found in by_source] == [1, 1]
    assert by_source[0] != by_source[1]


def test_text_ids_that_differ_in_case_script_or_length_have_different_identities():
    texts = [
        "order-1",
        "Order-1",
        "заказ-1",
        "order-1 ",
        "\u00e9",
        "e\u0301",
        "x" * 10_000,
        "x" * 9_999,
    ]
    found = {event_identity(source, each) for source in ("/shop", "/shop/") for each in texts}
    assert len(found) == 2 * len(texts)
    assert {each.version for each in found} == {5}


def test_different_pairs_of_source_and_id_do_not_collide_when_joined():
    assert event_identity('a", "b', "c") != event_identity("a", 'b", "c')


def test_identities_match_the_values_that_existing_inbox_rows_hold():
    """Rows of the inbox hold them: whatever else changes, these stay."""
    assert str(event_identity("/shop", "order-1")) == "c095716b-2e62-571d-9b9e-923bd8d4633d"
    assert str(event_identity("", DERIVED)) == "c1bda3df-86dc-574c-87ce-b2b4e2dd151b"
    assert event_identity("", DERIVED) == event_identity("/", DERIVED)


def test_identified_is_idempotent_and_keeps_the_producers_event_id():
    sent = Message(id=UUID(DERIVED), topic="a.b", body="1", source="/shop")
    received = sent.identified()
    assert received.id == event_identity("/shop", DERIVED)
    assert received.event_id == received.canonical_event_id == DERIVED
    assert received.unbound_id == sent.id
    assert received.identified() is received
    assert "event_id" not in repr(received)
