"""Sealed members: one message, one topic, one place."""

from __future__ import annotations

import json
import os
from uuid import UUID, uuid4

import pytest
from hypothesis import given
from hypothesis import strategies as st

from django_outbox.encryption.exceptions import (
    DecryptionFailed,
    KeyDestroyed,
    KeyDisabled,
    UnknownKey,
)
from django_outbox.encryption.jwe import (
    encode_bytes,
    exported_jwk,
    is_wrapper,
    member_header,
    member_kid,
    open_member,
    parse_jwks,
    seal_member,
    wrap,
)
from django_outbox.encryption.keys.keyrings import Key, Keyring, KeyState, derive

KEY = Key.of("2026a", os.urandom(32))
RING = Keyring.of("default", [KEY])
PLACE = {"topic": "customer.registered", "message_id": uuid4(), "pointer": "/customer/email"}


def sealed(plaintext: str = '"ayse"', ring: Keyring = RING) -> str:
    return seal_member(plaintext, keyring=ring, **PLACE)


@given(
    st.recursive(
        st.none() | st.booleans() | st.integers() | st.text(), lambda c: st.lists(c, max_size=3)
    )
)
def test_an_encrypted_payload_field_decrypts_to_its_original_value(value: object):
    text = json.dumps(value)
    assert open_member(sealed(text), keyring=RING, **PLACE) == text


@pytest.mark.parametrize(
    ("name", "other", "word"),
    [
        ("topic", "customer.renamed", "topic"),
        ("message_id", uuid4(), "message"),
        ("pointer", "/customer/name", "place"),
    ],
)
def test_a_token_moved_to_another_message_topic_or_path_cannot_be_decrypted(
    name: str, other: object, word: str
):
    with pytest.raises(DecryptionFailed, match=word):
        open_member(sealed(), keyring=RING, **{**PLACE, name: other})


def test_a_token_whose_header_was_rewritten_for_another_path_cannot_be_decrypted():
    _header, *rest = sealed().split(".")
    header = {"alg": "A256KW", "enc": "A256GCM", "kid": "2026a", "msg": str(PLACE["message_id"])}
    forged = {**header, "ptr": "/customer/name", "top": "customer.registered"}
    token = ".".join([encode_bytes(json.dumps(forged).encode()), *rest])
    with pytest.raises(DecryptionFailed, match="damaged"):
        open_member(token, keyring=RING, **{**PLACE, "pointer": "/customer/name"})


@given(
    st.lists(st.text('a/~"\\ [],é\n\x7f', max_size=4), min_size=3, max_size=3),
    st.sampled_from([{}, {"per": "subject"}, {"erased": True}, {"by": "receiver"}]),
)
def test_a_header_means_the_same_with_and_without_spaces(place: list[str], more: dict[str, object]):
    named = dict(zip(("msg", "ptr", "top"), place, strict=True))
    header = {"alg": "A256KW", "enc": "A256GCM", "kid": "2026a", **named, **more}
    texts = json.dumps(header, separators=(",", ":")), json.dumps(header)
    compact, spaced = (member_header(f"{encode_bytes(text.encode())}....") for text in texts)
    assert compact == spaced
    assert [compact.message_id, compact.pointer, compact.topic] == place


def test_changing_any_character_of_a_token_makes_decryption_fail():
    token = sealed()
    for position, character in enumerate(token):
        changed = token[:position] + ("b" if character != "b" else "c") + token[position + 1 :]
        with pytest.raises((DecryptionFailed, UnknownKey)):
            open_member(changed, keyring=RING, **PLACE)


@pytest.mark.parametrize(
    "change",
    [
        {"alg": "dir"},
        {"alg": "none"},
        {"enc": "A128GCM"},
        {"zip": "DEF"},
        {"crit": ["exp"]},
        {"kid": 7},
        {"kid": "a personal value, perhaps"},
    ],
)
def test_another_form_of_jwe_is_refused(change: dict[str, object]):
    header = {
        "alg": "A256KW",
        "enc": "A256GCM",
        "kid": "2026a",
        "msg": str(PLACE["message_id"]),
        "ptr": PLACE["pointer"],
        "top": PLACE["topic"],
    } | change
    token = ".".join([encode_bytes(json.dumps(header).encode()), *sealed().split(".")[1:]])
    with pytest.raises((DecryptionFailed, UnknownKey)) as caught:
        open_member(token, keyring=RING, **PLACE)
    assert "personal" not in str(caught.value)


@pytest.mark.parametrize(
    "header",
    [
        b'{"alg":"A256KW","enc":"A256GCM","kid":"other","kid":"2026a"}',
        '{"alg":"A256KW","enc":"A256GCM","kid":"2026a"}'.encode("utf-16"),
        b'{"kid":' + b"9" * 10_000 + b"}",
        b"[" * 100_000,
    ],
    ids=["a name twice", "not UTF-8", "a huge number", "deeply nested"],
)
def test_an_ambiguous_or_unparsable_jwe_header_is_refused(header: bytes):
    token = ".".join([encode_bytes(header), *sealed().split(".")[1:]])
    with pytest.raises(DecryptionFailed, match="damaged: its header"):
        open_member(token, keyring=RING, **PLACE)


@pytest.mark.parametrize(
    "token",
    ["", ".", "....", "a.b.c.d.e", "é.b.c.d.e", "W10.b.c.d.e", "bnVsbA.b.c.d.e", "x" * 10_000],
)
def test_a_text_that_is_not_a_jwe_cannot_be_decrypted(token: str):
    with pytest.raises(DecryptionFailed):
        open_member(token, keyring=RING, **PLACE)


@pytest.mark.parametrize(
    ("state", "error"),
    [(KeyState.DISABLED, KeyDisabled), (KeyState.DESTROYED, KeyDestroyed), (None, UnknownKey)],
)
def test_an_unknown_disabled_or_destroyed_key_raises_its_own_error_with_the_key_id(
    state: KeyState | None, error: type[Exception]
):
    token = sealed()
    keys = [Key.of("next", os.urandom(32))]
    if state is KeyState.DESTROYED:
        keys.append(Key.destroyed("2026a", KEY.fingerprint))
    elif state:
        keys.append(Key.of("2026a", KEY.secret, state))
    with pytest.raises(error, match="2026a"):
        open_member(token, keyring=Keyring.of("default", keys), **PLACE)


def test_a_retired_key_still_decrypts():
    ring = Keyring.of(
        "default", [Key.of("next", os.urandom(32)), Key.of("2026a", KEY.secret, KeyState.RETIRED)]
    )
    assert open_member(sealed(), keyring=ring, **PLACE) == '"ayse"'
    assert member_kid(sealed()) == "2026a"
    assert member_kid(sealed(ring=ring)) == "next"
    assert exported_jwk(ring, "t", "2026a") == exported_jwk(RING, "t")


def test_another_services_exported_key_decrypts_even_if_our_keyring_has_the_same_key_id():
    ours = Keyring.of("default", [Key.of(KEY.kid, os.urandom(32))])
    with pytest.raises(UnknownKey, match=KEY.kid):
        open_member(sealed(), keyring=ours, **PLACE)
    exported = parse_jwks(json.dumps(exported_jwk(RING, PLACE["topic"])))
    for ring in (ours, None):
        assert open_member(sealed(), keyring=ring, topic_keys=exported, **PLACE) == '"ayse"'
        other = parse_jwks(json.dumps(exported_jwk(RING, "another.topic")))
        with pytest.raises(UnknownKey):
            open_member(sealed(), keyring=ring, topic_keys=other, **PLACE)


@pytest.mark.parametrize("separator", ["", " ", ",", " ,\n"])
def test_exported_keys_are_separated_like_those_of_a_keyring(separator):
    rings = [Keyring.of("default", [Key.of(kid, os.urandom(32))]) for kid in ("old", "new")]
    text = separator.join(json.dumps(exported_jwk(ring, "invoice.issued")) for ring in rings)
    assert [key.kid for key in parse_jwks(text)] == ["old", "new"]
    _, new = text.split("}", 1)  # An operator has deleted the old key, but not its separator.
    assert [key.kid for key in parse_jwks(new)] == ["new"]


def test_a_message_id_can_be_given_as_text_or_as_a_uuid():
    place = {**PLACE, "message_id": UUID(str(PLACE["message_id"]))}
    assert open_member(sealed(), keyring=RING, **{**place, "message_id": str(place["message_id"])})


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (wrap(sealed()), True),
        ({"$jwe": "a.b.c.d.e"}, True),
        ({"$jwe": "text"}, False),
        ({"$jwe": None}, False),
        ({"$jwe": "a.b.c.d.e", "more": 1}, False),
        ({}, False),
        (["$jwe"], False),
        ("eyJ", False),
        (None, False),
    ],
)
def test_is_wrapper_recognises_only_the_jwe_wrapper_object(value: object, expected: bool):
    assert is_wrapper(value) is expected


@pytest.mark.parametrize(
    "topic", ["x" * 256, "\ud800", ["x" * 256]], ids=["long", "surrogate", "list"]
)
@pytest.mark.parametrize("is_expected", [False, True])
def test_an_odd_topic_in_the_header_is_refused_and_not_cached(topic, is_expected):
    header = {"alg": "A256KW", "enc": "A256GCM", "kid": KEY.kid, "top": topic}
    token = f"{encode_bytes(json.dumps(header).encode())}.{sealed().partition('.')[2]}"
    place = {**PLACE, "topic": topic} if is_expected else PLACE
    derive.cache_clear()
    with pytest.raises((DecryptionFailed, UnknownKey)):
        open_member(token, keyring=RING, **place)
    assert derive.cache_info().currsize == 0
