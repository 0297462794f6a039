"""Keys are read however an editor or a shell has saved them."""

import base64
import json

import environ
import pytest

from django_outbox.encryption.exceptions import KeyringError
from django_outbox.encryption.jwe import encode_bytes
from django_outbox.encryption.providers import EnvironmentKeys, FileKeys, SettingsKeys
from example_project.keys import read_variables

NEW, OLD = bytes(range(32)), bytes(range(32, 64))
NEW_TEXT, OLD_TEXT = base64.b64encode(NEW).decode(), base64.b64encode(OLD).decode()
RING = f"k2:primary:{NEW_TEXT}\n# The old key\nk1:retired:{OLD_TEXT}\n"
JWK = json.dumps({"kty": "oct", "alg": "A256KW", "kid": "k1", "k": encode_bytes(OLD)}) + "\n"
BOM = "\ufeff"

SPELLINGS = {
    "byte order mark": lambda text: BOM + text,
    "files joined with cat": lambda text: BOM + text.replace("\n", f"\n{BOM}"),
    "byte order mark read as Latin-1": lambda text: BOM.encode().decode("latin-1") + text,
    "CRLF": lambda text: text.replace("\n", "\r\n"),
    "CR": lambda text: text.replace("\n", "\r"),
    "copied from a web page": lambda text: "\xa0" + text.replace("\n", "\u200b\xa0\n"),
}


@pytest.mark.parametrize("spelling", SPELLINGS)
@pytest.mark.parametrize("source", ["settings", "variable", "utf-8", "utf-16", "utf-16-le"])
def test_keyrings_and_topic_keys_are_read_however_an_editor_or_a_shell_saved_them(
    spelling, source, tmp_path, monkeypatch
):
    def provider(text):
        text = SPELLINGS[spelling](text)
        if source == "settings":
            return SettingsKeys(text)
        if source == "variable":
            monkeypatch.setenv("SAVED_KEYS", text)
            return EnvironmentKeys("SAVED_KEYS")
        (tmp_path / "keys").write_bytes(text.encode(source))
        return FileKeys(tmp_path / "keys")

    assert [key.secret for key in provider(RING).load("default")] == [NEW, OLD]
    assert [key.secret for key in provider(JWK).load_topic("a.b")] == [OLD]


@pytest.mark.parametrize("spelling", SPELLINGS)
def test_a_single_key_in_a_dict_of_states_is_read(spelling):
    keys = {"primary": {"k2": SPELLINGS[spelling](NEW_TEXT + "\n")}}
    assert SettingsKeys(keys).load("default").primary.secret == NEW


def test_a_byte_order_mark_alone_is_an_empty_keyring():
    with pytest.raises(KeyringError) as refused:
        SettingsKeys(BOM + "\r\n").load("default")
    assert refused.value.cause == "empty"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_the_example_reads_every_line_of_its_env_file(encoding, tmp_path, monkeypatch):
    monkeypatch.setattr(environ.Env, "ENVIRON", {})
    (tmp_path / ".env").write_bytes("DEBUG=off \r\nSECRET_KEY=é\r\n".encode(encoding))
    read_variables(tmp_path / ".env")
    assert environ.Env.ENVIRON == {"DEBUG": "off", "SECRET_KEY": "é"}


@pytest.mark.parametrize(
    ("written", "value"),
    [
        ("shop.sqlite3  # the copy # for Monday", "shop.sqlite3"),
        ("pass#word", "pass#word"),
        ("pass#word\t# old", "pass#word"),
        ("'a # b'", "a # b"),
        ('"a \\" # b" # it\'s "quoted"', 'a " # b'),
        (" # none", ""),
    ],
)
def test_a_comment_is_no_part_of_a_value_in_the_env_file(written, value, tmp_path, monkeypatch):
    monkeypatch.setattr(environ.Env, "ENVIRON", {})
    (tmp_path / ".env").write_text(f"# OTHER=1 # unused\nNAME={written}\n")
    read_variables(tmp_path / ".env")
    assert {"NAME": value} == environ.Env.ENVIRON
