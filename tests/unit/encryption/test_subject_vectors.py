"""The vectors for persons' keys, computed from the format's text without this package's code."""

import json
from pathlib import Path
from unittest.mock import patch

import pytest

from django_outbox import encryption
from django_outbox.encryption import Subject, crypto, exceptions, jwe
from django_outbox.encryption.exceptions import DecryptionFailed, UnknownKey
from django_outbox.encryption.keys.keyrings import Key
from django_outbox.encryption.keys.persons import WRAPPING_CONTEXT

VECTORS = json.loads((Path(__file__).parents[2] / "vectors" / "subjects.json").read_text("utf-8"))
FIELD, MEMBER = VECTORS["field"], VECTORS["member"]
NONCE = bytes.fromhex(VECTORS["nonce_hex"])
KEY = crypto.SubjectSecret(VECTORS["key_id"], bytes.fromhex(VECTORS["secret_hex"]))
PLACE = {name: MEMBER[name] for name in ("topic", "message_id", "pointer")}


def test_a_subjects_wrapped_key_matches_its_vector():
    digest = Subject.of(VECTORS["subject"]).digest(VECTORS["tenant"])
    root = Key.of(VECTORS["kid"], bytes.fromhex(VECTORS["root_key_hex"]))
    tag = f"{KEY.key_id}:{digest}"
    with patch("os.urandom", side_effect=[NONCE]):
        assert crypto.seal(KEY.secret, root, WRAPPING_CONTEXT, tag) == VECTORS["wrapped"]


@pytest.mark.parametrize(("tag", "name"), [(None, "token"), (FIELD["tag"], "indexed_stored")])
def test_a_column_encrypted_for_a_subject_matches_its_vector(tag, name):
    plaintext, context = FIELD["plaintext"].encode(), FIELD["context"]
    with patch("os.urandom", side_effect=[NONCE]):
        assert crypto.seal_for_subject(plaintext, KEY, context, tag) == FIELD[name]
    assert crypto.open_for_subject(FIELD[name], KEY, context) == plaintext
    assert crypto.subject_key_id(FIELD[name]) == crypto.parse(FIELD[name]).kid == KEY.key_id


def test_a_tag_cannot_be_added_or_removed():
    for stored in (f"{FIELD['tag']}|{FIELD['token']}", FIELD["indexed_stored"].partition("|")[2]):
        with pytest.raises(DecryptionFailed):
            crypto.open_for_subject(stored, KEY, FIELD["context"])


@pytest.mark.parametrize("separator", ["!", " ", "", "||"])
def test_changing_the_separator_between_tag_and_token_makes_decryption_fail(separator):
    with pytest.raises(DecryptionFailed):
        crypto.open_for_subject(
            FIELD["indexed_stored"].replace("|", separator), KEY, FIELD["context"]
        )


def test_the_exceptions_of_erasure_can_be_imported_from_the_package():
    for name in ("ErasureRefused", "InvalidSubject", "JournalError", "SubjectErased"):
        assert getattr(encryption, name) is getattr(exceptions, name)


def test_a_payload_field_encrypted_for_a_subject_matches_its_vector():
    content_key = bytes.fromhex(MEMBER["content_key_hex"])
    with patch("os.urandom", side_effect=[content_key, NONCE]):
        token = jwe.seal_member_for_subject(
            MEMBER["plaintext"], key_id=KEY.key_id, secret=KEY.secret, **PLACE
        )
    assert token == MEMBER["token"]
    assert token.startswith(jwe.member_prefix(KEY.key_id))
    secrets = {KEY.key_id: KEY.secret}.get
    assert (
        jwe.open_member(token, keyring=None, subject_secrets=secrets, **PLACE)
        == MEMBER["plaintext"]
    )
    with pytest.raises(UnknownKey):
        jwe.open_member(token, keyring=None, **PLACE)
