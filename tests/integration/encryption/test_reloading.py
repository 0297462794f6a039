"""A running process picks up a changed keyring."""

from __future__ import annotations

import json
import logging
import os
import threading
from types import SimpleNamespace

import pytest

from django_outbox.encryption import conf, crypto, jwe, keyring
from django_outbox.encryption.exceptions import KeyringError, UnknownKey, provider_outage
from django_outbox.encryption.keys import reloading
from django_outbox.encryption.keys.keyrings import parse_keyring
from django_outbox.event_types.sealing import decrypt_fields, find_encrypted_fields
from tests.encryptionapp.models import Customer
from tests.integration.encryption.conftest import entry, put_stored, stored, wrong_entry
from tests.support.threads import Worker, wait_for, wait_until

FILE_KEYS = "django_outbox.encryption.providers.FileKeys"
ROTATED = f"{entry('b')} {entry('a', 'retired')}"
PLACE = {"topic": "customer.registered", "message_id": "1", "pointer": "/name"}


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(reloading, "monotonic", lambda: clock.now)
    return clock


@pytest.fixture
def path(tmp_path, settings, fresh_rings):
    path = tmp_path / "keys"
    path.write_text(entry("a"))
    rings = {"default": {"BACKEND": FILE_KEYS, "PATH": path}, "index": entry("i1")}
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": rings}
    keyring()
    return path


class RemoteKeys:
    local = False

    def __init__(self, state):
        self.state = state

    def load(self, name):
        self.state.loads += 1
        wait_for(self.state.answers, "the provider may answer")
        if self.state.text is None:
            raise ConnectionRefusedError
        return parse_keyring(self.state.text, name)


@pytest.fixture
def remote(settings, fresh_rings):
    state = SimpleNamespace(text=entry("a"), loads=0, answers=threading.Event())
    state.answers.set()
    ring = {"BACKEND": f"{__name__}.RemoteKeys", "STATE": state}
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": {"default": ring}}
    return state


def token_of_b(context="context"):
    return crypto.seal(b"new", parse_keyring(ROTATED).primary, context)


def test_writes_use_the_new_key_after_the_interval(database, path, clock):
    path.write_text(ROTATED)
    assert stored(Customer.objects.create(), "notes").startswith("ob1.g.a.")
    clock.now += 30
    assert stored(Customer.objects.create(), "notes").startswith("ob1.g.b.")
    assert [each.notes for each in Customer.objects.all()] == ["", ""]


def test_an_unchanged_keyring_costs_no_query(database, path, clock, django_assert_num_queries):
    Customer.objects.create()
    clock.now += 30
    with django_assert_num_queries(1):
        Customer.objects.create()


def test_an_unknown_key_in_a_column_reloads_the_keyring_at_once(database, path):
    row = Customer.objects.create()
    path.write_text(ROTATED)
    put_stored(row, "notes", token_of_b("encryptionapp.customer.notes"))
    assert Customer.objects.get().notes == "new"


@pytest.mark.parametrize("is_exported", [False, True])
def test_an_unknown_key_in_a_payload_reloads_the_keyring_at_once(path, settings, is_exported):
    def text(ring):
        return json.dumps(jwe.exported_jwk(parse_keyring(ring), PLACE["topic"]))

    if is_exported:
        path.write_text(text(entry("a")))
        topics = {PLACE["topic"]: {"BACKEND": FILE_KEYS, "PATH": path}}
        settings.OUTBOX_ENCRYPTION = {"TOPIC_KEYS": topics}
        assert conf.topic_keys(PLACE["topic"])
    ring = conf.keyring_if_configured()
    path.write_text(text(ROTATED) if is_exported else ROTATED)
    payload = {"name": jwe.wrap(jwe.seal_member('"Ada"', keyring=parse_keyring(ROTATED), **PLACE))}
    assert decrypt_fields(list(find_encrypted_fields(payload)), ring, PLACE["topic"], "1")
    assert payload == {"name": "Ada"}


@pytest.mark.parametrize("text", ["", "half a line", wrong_entry("a"), entry("i1")])
def test_a_bad_file_keeps_the_old_keys_and_is_logged_once(path, clock, caplog, text):
    before, _ = keyring(), keyring("index")
    path.write_text(text)
    for _ in range(3):
        clock.now += 30
        assert keyring() is before
    path.write_text(ROTATED)
    clock.now += 30
    with caplog.at_level(logging.INFO):
        assert keyring().primary.kid == "b"
    assert [each.event for each in caplog.records] == ["keys_reload_failed", "keys_reloaded"]


def test_reloading_can_be_turned_off(path, clock, settings):
    settings.OUTBOX_ENCRYPTION = {**settings.OUTBOX_ENCRYPTION, "RELOAD_INTERVAL": None}
    keyring()
    path.write_text(ROTATED)
    clock.now += 10**9
    with pytest.raises(UnknownKey):
        keyring().opening("b")


def test_unknown_key_ids_cause_only_a_few_reloads(remote, clock):
    for kid in ["same"] * 10 + [f"junk{number}" for number in range(50)]:
        with pytest.raises(UnknownKey):
            keyring().opening(kid)
    assert remote.loads == 1 + 3
    remote.text = ROTATED
    clock.now += 5
    assert keyring().opening("b")


def test_threads_that_meet_a_new_key_share_one_reload(remote):
    ring, remote.text = keyring(), ROTATED
    workers = [Worker(crypto.open_stored, token_of_b(), ring, "context") for _ in range(8)]
    assert {each.result() for each in workers} == {b"new"}
    assert remote.loads == 2


def test_a_hanging_key_provider_does_not_block_a_process_that_has_keys(remote, clock):
    before, remote.text = keyring(), ROTATED
    remote.answers.clear()
    for _ in range(3):
        clock.now += 30
        assert keyring() is before
    remote.answers.set()
    wait_until(lambda: keyring().primary.kid == "b", "the reload has finished")
    assert remote.loads == 2


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
def test_a_process_that_forks_during_a_reload_reloads_again(remote, clock):
    keyring()
    remote.answers.clear()
    clock.now += 30
    keyring()
    wait_until(lambda: remote.loads == 2, "the reload is running")
    if (child := os.fork()) == 0:
        try:
            remote.text, remote.answers = ROTATED, threading.Event()
            remote.answers.set()
            keyring().opening("b")
            os._exit(0)
        finally:
            os._exit(1)
    remote.answers.set()
    assert os.waitpid(child, 0)[1] == 0


def test_a_process_that_was_idle_waits_for_the_keyring_reload(remote, clock, monkeypatch):
    monkeypatch.setattr(reloading, "_WAIT_BRIEFLY", 60)
    keyring()
    remote.text = ROTATED
    clock.now += 3600
    assert keyring().primary.kid == "b"


def test_an_unknown_key_counts_as_an_outage_while_the_key_provider_is_down(remote):
    ring, remote.text = keyring(), None
    for _ in range(2):
        with pytest.raises(UnknownKey) as raised:
            ring.opening("b")
        assert provider_outage(raised.value)


def test_a_failed_first_load_is_remembered_for_a_short_time(remote, clock):
    remote.text = None
    for _ in range(3):
        with pytest.raises(KeyringError) as raised:
            keyring()
        assert provider_outage(raised.value)
    remote.text = entry("a")
    clock.now += 5
    assert (keyring().primary.kid, remote.loads) == ("a", 2)
