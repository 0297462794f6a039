"""The vectors, computed from the format's text by a script that shares no code with this package."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from django_outbox.encryption import jwe
from django_outbox.encryption.crypto import open_stored, seal
from django_outbox.encryption.keys.keyrings import Key, Keyring, blind_tag, derive, fingerprint, pae
from django_outbox.encryption.normalisers import normalise

VECTORS: dict[str, Any] = json.loads(
    (Path(__file__).parents[2] / "vectors" / "crypto.json").read_text("utf-8")
)
ROOT = bytes.fromhex(VECTORS["root_key_hex"])
INDEX_ROOT = bytes.fromhex(VECTORS["index_root_key_hex"])
NONCE = bytes.fromhex(VECTORS["nonce_hex"])
RING = Keyring.of("default", [Key.of(VECTORS["kid"], ROOT)])
FIELD, MEMBER, INDEX = VECTORS["field"], VECTORS["member"], VECTORS["blind_index"]
TAG = INDEX["cases"][0]["tag"]


def test_the_fingerprint_of_a_root_key_matches_its_vector():
    assert fingerprint(ROOT) == VECTORS["fingerprint"]["value"]


def test_the_pae_encoding_matches_its_vector():
    assert pae(*VECTORS["pae"]["parts"]).hex() == VECTORS["pae"]["hex"]


def test_the_derived_key_of_a_field_matches_its_vector():
    assert derive(ROOT, "field", FIELD["context"]).hex() == FIELD["key_hex"]


def test_the_token_of_a_field_matches_its_vector():
    with patch("os.urandom", side_effect=[NONCE]):
        sealed = seal(FIELD["plaintext"].encode(), RING.primary, FIELD["context"])
    assert sealed == FIELD["token"]
    assert open_stored(FIELD["token"], RING, FIELD["context"]) == FIELD["plaintext"].encode()


def test_the_stored_form_of_an_indexed_field_matches_its_vector():
    with patch("os.urandom", side_effect=[NONCE]):
        sealed = seal(FIELD["plaintext"].encode(), RING.primary, FIELD["context"], TAG)
    assert sealed == FIELD["indexed_stored"]
    opened = open_stored(FIELD["indexed_stored"], RING, FIELD["context"])
    assert opened == FIELD["plaintext"].encode()


def test_the_derived_key_of_a_blind_index_matches_its_vector():
    key = derive(INDEX_ROOT, "bidx", INDEX["context"], INDEX["index"])
    assert key.hex() == INDEX["key_hex"]


@pytest.mark.parametrize("case", INDEX["cases"], ids=lambda case: str(case["normalised"]))
def test_the_tag_of_a_value_matches_its_vector(case: dict[str, Any]):
    normalised = normalise(case["input"], case["normalisers"])
    assert normalised == case["normalised"]
    tag = blind_tag(INDEX_ROOT, INDEX["context"], normalised, INDEX["index"])
    assert f"{VECTORS['index_kid']}:{tag}" == case["tag"]


def test_an_encrypted_payload_field_matches_its_vector():
    place = {name: MEMBER[name] for name in ("topic", "message_id", "pointer")}
    sealed = jwe.seal_member(
        MEMBER["plaintext_json"],
        keyring=RING,
        content_key=bytes.fromhex(MEMBER["cek_hex"]),
        nonce=NONCE,
        **place,
    )
    assert sealed == MEMBER["jwe"]
    assert jwe.open_member(MEMBER["jwe"], keyring=RING, **place) == MEMBER["plaintext_json"]


def test_the_exported_key_of_a_topic_matches_its_vector():
    assert jwe.exported_jwk(RING, MEMBER["topic"]) == MEMBER["jwk"]
