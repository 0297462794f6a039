"""Values with named blind indexes, computed from the format's text without this package's code."""

from __future__ import annotations

import json
from pathlib import Path
from unittest.mock import patch

import pytest
from django.db import models
from django.test.utils import isolate_apps

from django_outbox.encryption import BlindIndexField, EncryptedTextField, EncryptionError, crypto
from django_outbox.encryption.keys.keyrings import Key, Keyring

VECTORS = json.loads(
    (Path(__file__).parents[2] / "vectors" / "named-indexes.json").read_text("utf-8")
)
RING = Keyring.of("default", [Key.of(VECTORS["kid"], bytes.fromhex(VECTORS["root_key_hex"]))])
INDEX_KEY = Key.of(VECTORS["index_kid"], bytes.fromhex(VECTORS["index_root_key_hex"]))
PERSON = crypto.SubjectSecret(VECTORS["person_key_id"], bytes.fromhex(VECTORS["person_key_hex"]))
CONTEXT = VECTORS["context"]

for_each_case = pytest.mark.parametrize("case", VECTORS["cases"])


@isolate_apps("tests.encryptionapp")
def field_with(names):
    fields = {"value": EncryptedTextField(context=CONTEXT)}
    for name in reversed(names):
        named = {} if name == "default" else {"index_name": name}
        fields[name] = BlindIndexField("value", **named, **VECTORS["indexes"][name])
    model = type("Row", (models.Model,), {**fields, "__module__": "tests.encryptionapp.models"})
    return model._meta.get_field("value")


def opened(stored, case):
    if case["of_a_person"]:
        return crypto.open_for_subject(stored, PERSON, CONTEXT).decode()
    return crypto.open_stored(stored, RING, CONTEXT).decode()


@for_each_case
def test_a_value_with_named_indexes_matches_its_vector(case):
    plaintext = case["plaintext"].encode()
    tags = field_with(case["parts"]).tags_under(INDEX_KEY, plaintext)
    with patch("os.urandom", side_effect=[bytes.fromhex(VECTORS["nonce_hex"])]):
        if case["of_a_person"]:
            stored = crypto.seal_for_subject(plaintext, PERSON, CONTEXT, *tags)
        else:
            stored = crypto.seal(plaintext, RING.primary, CONTEXT, *tags)
    assert stored == case["stored"]
    assert crypto.parse(stored).tags == tags
    assert opened(stored, case) == case["plaintext"]


@for_each_case
def test_the_tags_cannot_be_changed_moved_or_removed(case):
    stored = case["stored"]
    token, _, named = stored.partition("~")
    changed = [stored[:n] + stored[n + 1 :] for n in range(len(stored))]
    changed += [token, f"{token}~", f"|{stored}", f"~{named}|{token}", f"{stored}:more-00000000!"]
    for each in changed:
        with pytest.raises(EncryptionError):
            opened(each, case)
