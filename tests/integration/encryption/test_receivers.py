"""A receiver of exported keys gets keys that work, and no event with a key that it lacks."""

from __future__ import annotations

import shlex
from io import StringIO
from types import SimpleNamespace

import pytest
from django.core.management import CommandError, call_command
from django.db import transaction
from django.db.models.functions import Now

from django_outbox import enqueue
from django_outbox.encryption import jwe, keyring, reload_keyrings
from django_outbox.encryption.keys import receivers, reloading
from django_outbox.encryption.keys.fingerprints import mark_destroyed, record_after_migrate
from django_outbox.encryption.keys.receivers import refuse_unshared_key
from django_outbox.encryption.models import ExportedKey, KeyFingerprint
from django_outbox.event_types import event_type
from django_outbox.models import OutboxMessage
from tests.encryptionapp.models import Customer
from tests.integration.encryption.conftest import entry, stored
from tests.support.databases import on_every_database
from tests.support.registries import forget_event_type

pytestmark = pytest.mark.slow

TOPIC = "parcel.sent"
PREPARED = [entry("a"), entry("b", "retired")]
SWAPPED = [entry("a", "retired"), entry("b")]


def keys(*words):
    call_command("outbox_keys", *words, stdout=StringIO())


def export(kid, receiver="ledger", topic=TOPIC):
    keys("export", "--topic", topic, "--kid", kid, "--for", receiver)


def migrate():
    """Run only the parts of ``migrate`` that concern keys, because the whole command is slow."""
    refuse_unshared_key(using="default")
    record_after_migrate(using="default")


def refused():
    """Return the words of each command that the refusal suggests."""
    with pytest.raises(CommandError) as raised:
        migrate()
    lines = str(raised.value).splitlines()
    return [shlex.split(line)[2:] for line in lines if line.startswith("  manage.py")]


@pytest.fixture(autouse=True)
def ledger(database, fresh_rings):
    KeyFingerprint.objects.all().delete()
    migrate()
    export("a")


@pytest.fixture
def declare():
    schema = {"properties": {"uid": {}, "name": {"type": "string", "x-gdpr-sensitive": True}}}
    yield lambda **options: event_type(TOPIC, **options)(type("Sent", (), {"schema": schema}))
    forget_event_type(TOPIC, 1)


def test_the_command_stops_before_it_records_the_key(rings):
    rings(default=SWAPPED)
    with pytest.raises(CommandError, match=f"export --topic {TOPIC} --kid b --for ledger"):
        call_command("migrate", verbosity=0)
    assert not KeyFingerprint.objects.filter(kid="b").exists()


@on_every_database
def test_each_receiver_and_topic_needs_the_key_or_must_be_forgotten(rings):
    export("a", "old audit")
    export("a", topic="parcel.lost")
    rings(default=PREPARED)
    migrate()
    export("b", topic="parcel.lost")
    rings(default=SWAPPED)
    to_ledger, _to_audit, _forget_ledger, forget_audit = refused()
    keys(*to_ledger)
    assert len(refused()) == 2
    keys(*forget_audit)
    migrate()
    assert set(ExportedKey.objects.values_list("recipient", flat=True)) == {"ledger"}
    with pytest.raises(CommandError, match="old audit"):
        keys(*forget_audit)


def test_a_key_that_replaces_the_old_one_at_once_is_refused(rings):
    rings(default=[entry("b")])
    assert len(refused()) == 2


def test_a_rotation_and_its_rollback_pass(rings):
    rings(default=PREPARED)
    migrate()
    export("b")
    rings(default=SWAPPED)
    migrate()
    export("b", "newcomer")
    rings(default=PREPARED)
    migrate()
    assert KeyFingerprint.objects.filter(ring="default").count() == 2


@pytest.mark.parametrize("use", ["column", "published event"])
def test_a_key_that_already_encrypts_gets_only_a_warning(rings, declare, use, capsys):
    declare()
    rings(default=SWAPPED)
    assert refused()
    if use == "column":
        Customer.objects.create(name="ada", notes="Calls on Monday")
    else:
        with transaction.atomic():
            enqueue(TOPIC, {"name": "Ada"})
        OutboxMessage.objects.update(status="published", published_at=Now())
    migrate()
    assert f"export --topic {TOPIC} --kid b --for ledger" in capsys.readouterr().err


@on_every_database
def test_the_case_of_a_receivers_name_does_not_matter(rings):
    rings(default=PREPARED)
    migrate()
    export("b", "Ledger")
    rings(default=SWAPPED)
    migrate()
    keys("forget", "--topic", TOPIC, "--for", "LEDGER")
    assert not ExportedKey.objects.exists()


def test_a_receiver_whose_keys_are_all_destroyed_is_not_waited_for(rings):
    rings(default=SWAPPED)
    assert refused()
    mark_destroyed(keyring(), keyring().keys["a"], "default")
    refuse_unshared_key(using="default")


def test_a_topic_whose_key_can_no_longer_be_exported_is_not_waited_for(rings, declare):
    rings(default=SWAPPED)
    assert refused()
    declare(subject=("customer", "/uid"))
    migrate()


@pytest.mark.parametrize(
    "topic",
    ["parcel.snet", "parcel.sant", "parcel.sen", "parcels.sent", "Parcel_Sent", "parcel.*"],
)
def test_the_key_of_a_misspelt_topic_is_not_exported(declare, topic):
    declare()
    with pytest.raises(CommandError, match=f"{TOPIC}|pattern"):
        export("a", topic=topic)
    assert ExportedKey.objects.get().topic == TOPIC


@pytest.mark.parametrize("topic", ["parcel.resent", "parcel.sent2"])
def test_a_key_can_be_exported_before_its_event_type_is_deployed(declare, topic, capsys):
    declare()
    export("a", topic=topic)
    assert ExportedKey.objects.filter(topic=topic).exists()
    assert "no event type" in capsys.readouterr().err


@pytest.fixture
def key_file(ledger, declare, settings, tmp_path, monkeypatch):
    """Return a function that writes the key file, if it gets entries, and lets a minute pass."""
    path, clock = tmp_path / "keys", SimpleNamespace(now=0.0)
    for module in (reloading, receivers):
        monkeypatch.setattr(module, "monotonic", lambda: clock.now)

    def later(*entries):
        if entries:
            path.write_text(" ".join(entries))
        clock.now += 60

    later(*PREPARED)
    provider = {"BACKEND": "django_outbox.encryption.providers.FileKeys", "PATH": path}
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": {"default": provider, "index": entry("i1")}}
    declare()
    assert kid_of_new_event() == "a"
    return later


def kid_of_new_event():
    with transaction.atomic():
        return jwe.member_kid(enqueue(TOPIC, {"name": "Ada"}).payload["name"][jwe.WRAPPER])


@on_every_database
@pytest.mark.parametrize("is_asked_to_reload", [False, True])
def test_after_a_reload_events_keep_the_key_that_their_receiver_has(
    key_file, caplog, is_asked_to_reload
):
    key_file(*SWAPPED)
    if is_asked_to_reload:
        reload_keyrings()
    assert kid_of_new_event() == "a"
    assert stored(Customer.objects.create(), "notes").startswith("ob1.g.b.")
    key_file()
    assert kid_of_new_event() == "a"
    assert caplog.text.count("outbox_keys status") == 1
    export("b", "Ledger")
    key_file()
    assert kid_of_new_event() == "b"


def test_events_pass_over_a_reloaded_key_that_their_receiver_never_got(key_file):
    key_file(*SWAPPED)
    assert kid_of_new_event() == "a"
    key_file(entry("a", "retired"), entry("b", "retired"), entry("c"))
    assert kid_of_new_event() == "a"
    export("c")
    key_file()
    assert kid_of_new_event() == "c"


@pytest.mark.parametrize("step", ["disable", "destroy", "forget"])
def test_events_do_not_keep_a_key_that_must_go_or_that_nobody_needs(key_file, step):
    key_file(*SWAPPED)
    assert kid_of_new_event() == "a"
    if step == "disable":
        key_file(entry("a", "disabled"), entry("b"))
    elif step == "destroy":
        mark_destroyed(keyring(), keyring().keys["a"], "default")
    else:
        keys("forget", "--topic", TOPIC, "--for", "ledger")
    key_file()
    assert kid_of_new_event() == "b"
