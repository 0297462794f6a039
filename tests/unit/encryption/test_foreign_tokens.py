"""Ciphertext that other libraries really wrote is recognised, and similar plaintext is not."""

from __future__ import annotations

import json
from base64 import b64decode, b64encode, urlsafe_b64encode

import pytest
from cryptography.fernet import Fernet

from django_outbox.encryption.decryptors.foreign_tokens import foreign_format
from tests.support.other_libraries import LIBRARIES

VECTORS = {
    name: [each for each in library["vectors"] if each.get("stored", "") is not None]
    for name, library in LIBRARIES.items()
}
TOKEN = Fernet(Fernet.generate_key()).encrypt(b"value")


@pytest.mark.parametrize("library", VECTORS)
def test_every_stored_value_of_a_library_is_recognised(library):
    assert VECTORS[library]
    for vector in VECTORS[library]:
        if "stored" in vector:
            texts = [vector["stored"]]
        else:
            data = b64decode(vector["stored_base64"])
            texts = [data.decode("latin-1"), f"\\x{data.hex()}"]
        assert {foreign_format(text) for text in texts} == {"Fernet"}, vector


@pytest.mark.parametrize("text", [str(TOKEN), json.dumps(TOKEN.decode()), f"{TOKEN.decode()}\n"])
def test_a_token_is_recognised_in_other_spellings(text):
    assert foreign_format(text) == "Fernet"


@pytest.mark.parametrize("encode", [b64encode, urlsafe_b64encode])
def test_a_token_is_recognised_in_both_alphabets_of_base64(encode):
    token = b"\x80\0\0\0\0\0" + b"\xfb\xff" * 33 + b"\0"
    assert foreign_format(encode(token).decode()) == "Fernet"


def test_a_message_of_pgcrypto_is_recognised():
    assert foreign_format(f"\\xc30d04070302{'5a' * 60}") == "pgcrypto"


@pytest.mark.parametrize(
    "text",
    [
        "",
        "gAAAAA is only text",
        "g" + "A" * 100,
        "g" + "A" * 103,
        f"The token was {TOKEN.decode()}",
        "\\x00ff",
        "\x80 Ötügen 🌷",
        '{"a": "gAAAAA"}',
    ],
)
def test_similar_plaintext_is_not_a_token(text):
    assert foreign_format(text) is None
