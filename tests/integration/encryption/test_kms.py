"""Keyrings that are wrapped by a KMS, through each vendor's real client."""

from __future__ import annotations

import subprocess
import sys
from base64 import b64encode

import pytest
from django.core import checks
from django.core.management import CommandError

from django_outbox.consumers import Consumer
from django_outbox.consumers.attempt import deliver
from django_outbox.consumers.policy import Postpone
from django_outbox.encryption import conf, crypto, keyring, load_keyrings, reload_keyrings
from django_outbox.encryption.exceptions import KeyringError, provider_outage
from django_outbox.encryption.jwe import encode_bytes
from django_outbox.encryption.keys import fingerprints, reloading
from django_outbox.encryption.keys.keyrings import parse_keyring
from django_outbox.encryption.kms.google import crc32c
from tests.encryptionapp.models import Customer
from tests.integration.encryption.conftest import SECRETS, entry, put_stored
from tests.support import kms as servers
from tests.support.messages import received
from tests.support.ports import free_port
from tests.support.proxy import TcpProxy
from tests.support.threads import Worker
from tests.support.wrapped_keys import WRAPPED_KEYS, keys, service, start

__all__ = ["service", "start"]

# Google's libraries warn on import from a year before a Python version's end of life.
pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:You are using a .*Python version:FutureWarning"),
]

OTHERS = [pytest.param(name, marks=pytest.mark.thorough) for name in ("aws", "google", "azure")]
every_service = pytest.mark.parametrize("service", ["vault", *OTHERS], indirect=True)


@pytest.fixture
def path(tmp_path):
    return tmp_path / "keys"


@pytest.fixture
def restart(settings, service, path):
    """Behave like a new process whose default keyring is the wrapped file."""

    def configure(port=service.port, ring=None, **options):
        settings.OUTBOX_ENCRYPTION = {
            "KMS": {"default": {**service.options(port), "TIMEOUT": 30, **options}},
            "KEYRINGS": {
                "default": ring or {"BACKEND": WRAPPED_KEYS, "PATH": path},
                "index": entry("i1"),
            },
        }

    configure()
    return configure


@pytest.fixture
def kms_key(service, restart, path):
    """The name of a KMS key that wraps the keyring's only key, ``a``."""
    name = service.create()
    path.write_text(keys("generate", "--kid", "a", "--wrap", name))
    return name


def count_requests(monkeypatch):
    service, requests = conf.encryption_settings().key_services["default"], []
    unwrap = service.unwrap
    monkeypatch.setattr(service, "unwrap", lambda *args: requests.append(args) or unwrap(*args))
    return requests


@every_service
def test_a_key_is_unwrapped_once_for_all_values_checks_and_reloads(database, kms_key, monkeypatch):
    requests = count_requests(monkeypatch)
    checks.run_checks(tags=[checks.Tags.security])
    assert not requests
    for number in range(5):
        Customer.objects.create(notes=f"note {number}")
    reload_keyrings()
    conf.load_keyring("default")
    assert {each.notes for each in Customer.objects.all()} == {f"note {n}" for n in range(5)}
    assert len(requests) == 1


@every_service
def test_a_keyring_is_wrapped_and_rewrapped_without_changing_or_showing_keys(
    service, restart, path
):
    plain = " ".join([entry("b"), entry("a", "retired"), entry("x", "destroyed")])
    first, second = service.create(), service.create()
    restart(ring=plain)
    path.write_text(keys("wrap", first))
    service.rotate(first)
    restart()
    assert keyring().keys == parse_keyring(plain).keys
    wrapped = path.read_text()
    path.write_text(keys("wrap", second))
    service.revoke(first)
    restart()
    assert keyring().keys == parse_keyring(plain).keys
    for secret in (SECRETS["a"], SECRETS["b"]):
        for spelling in (b64encode(secret).decode(), encode_bytes(secret)):
            assert spelling not in wrapped + path.read_text()
    path.write_text(wrapped)
    restart()
    with pytest.raises(KeyringError) as refused:
        keyring()
    assert (refused.value.cause, refused.value.kid) == ("unreachable", "b")


@every_service
def test_threads_share_one_timeout_of_a_silent_service(service, restart, kms_key, monkeypatch):
    monkeypatch.setattr(reloading, "monotonic", lambda: 0.0)
    with TcpProxy("127.0.0.1", service.port) as proxy:
        proxy.stall()
        restart(proxy.port, TIMEOUT=0.2)
        requests = count_requests(monkeypatch)
        for worker in [Worker(keyring) for _ in range(8)]:
            with pytest.raises(KeyringError) as raised:
                worker.result()
            assert provider_outage(raised.value)
        assert len(requests) == 1


@every_service
def test_a_name_cannot_lead_to_another_path(restart):
    with pytest.raises(CommandError):
        keys("generate", "--wrap", "../other?x")
    with pytest.raises(KeyringError) as raised:
        conf.encryption_settings().key_services["default"].unwrap("../other?x", b"")
    assert raised.value.cause == "form"


@pytest.mark.thorough
def test_a_keyring_moves_to_another_vendor(start, settings, kms_key, path):
    before, other = keyring().keys, start("google")
    services = {**settings.OUTBOX_ENCRYPTION["KMS"], "new": other.options(other.port)}
    settings.OUTBOX_ENCRYPTION = {**settings.OUTBOX_ENCRYPTION, "KMS": services}
    ring = {"BACKEND": WRAPPED_KEYS, "KEYS": keys("wrap", other.create(), "--kms", "new")}
    settings.OUTBOX_ENCRYPTION = {"KMS": services, "KEYRINGS": {"default": {**ring, "KMS": "new"}}}
    assert keyring().keys == before


def test_an_outage_counts_no_attempt_and_spares_the_keys_in_use(
    database, service, restart, kms_key, path, monkeypatch
):
    rotated = path.read_text().replace("primary", "retired")
    rotated += keys("generate", "--kid", "b", "--wrap", kms_key)
    with TcpProxy("127.0.0.1", service.port) as proxy:
        restart(proxy.port)
        old, new = Customer.objects.create(notes="old"), Customer.objects.create()
        path.write_text(rotated)
        newer_key = conf.load_keyring("default").primary
        put_stored(new, "notes", crypto.seal(b"new", newer_key, "encryptionapp.customer.notes"))
        conf.encryption_settings().providers["default"]._secrets.popitem()
        proxy.refuse()
        proxy.cut()
        handler = lambda message: Customer.objects.get(pk=new.pk)  # noqa: E731
        result = deliver(Consumer(name="crm", handler=handler, max_attempts=1), received())
        assert (type(result), result.is_outage) == (Postpone, True)
        assert Customer.objects.get(pk=old.pk).notes == "old"
        Customer.objects.create(notes="written during the outage")
        proxy.accept()
        monkeypatch.setattr(reloading, "ASK_AGAIN_AFTER", 0)
        monkeypatch.setattr(reloading, "_WAIT_BRIEFLY", 30)
        assert Customer.objects.get(pk=new.pk).notes == "new"
        assert keyring().primary.kid == "b"


def test_a_new_process_reports_an_outage_in_checks_and_commands(database, restart, kms_key):
    restart(free_port())
    found = checks.run_checks(tags=[checks.Tags.database], databases=["default"])
    assert "django_outbox_encryption.E011" in {each.id for each in found}
    with pytest.raises(CommandError, match="ConnectionError"):
        keys("generate", "--wrap", kms_key)


def test_keys_that_were_loaded_at_startup_outlast_the_permission(service, settings, kms_key):
    rings = {
        name: {"BACKEND": WRAPPED_KEYS, "KEYS": keys("generate", "--ring", name, "--wrap", kms_key)}
        for name in conf.RINGS
    }
    settings.OUTBOX_ENCRYPTION = {**settings.OUTBOX_ENCRYPTION, "KEYRINGS": rings}
    load_keyrings()
    service.revoke(kms_key)
    assert [keyring(name).name for name in rings] == list(rings)
    settings.OUTBOX_ENCRYPTION = {**settings.OUTBOX_ENCRYPTION}
    with pytest.raises(KeyringError):
        load_keyrings()


def test_a_misspelt_name_creates_no_key_in_vault(service, restart):
    transit = conf.encryption_settings().key_services["default"].client().secrets.transit
    name = service.create()
    with pytest.raises(CommandError, match="no transit key"):
        keys("generate", "--wrap", f"{name}x")
    assert f"{name}x" not in transit.list_keys()["data"]["keys"]


def test_the_documented_vault_policy_is_enough_to_wrap(service, restart):
    client, name = conf.encryption_settings().key_services["default"].client(), service.create()
    rules = (
        f'path "transit/{verb}crypt/{name}" {{capabilities=["update"]}}' for verb in ("en", "de")
    )
    client.sys.create_or_update_policy(name, "\n".join(rules))
    service.revoke(name)  # Version 1 can no longer decrypt.
    restart(TOKEN=client.auth.token.create(policies=[name])["auth"]["client_token"])
    assert ":primary:kms." in keys("generate", "--wrap", name)


@pytest.mark.thorough
@pytest.mark.parametrize("service", ["aws"], indirect=True)
@pytest.mark.parametrize(("key", "region"), [("mrk-1234", "us-east-2"), ("1234", "eu-west-1")])
def test_a_multi_region_key_is_used_in_the_clients_region(restart, key, region):
    from botocore.stub import Stubber

    restart(REGION_NAME="us-east-2")
    aws = conf.encryption_settings().key_services["default"]
    arn = f"arn:aws:kms:{{}}:123456789012:key/{key}"
    # moto cannot decrypt with a multi-Region key.
    with Stubber(aws.client()) as stub:
        expected = {"KeyId": arn.format(region), "CiphertextBlob": b"wrapped"}
        stub.add_response("decrypt", {"Plaintext": b"key"}, expected)
        assert aws.unwrap(arn.format("eu-west-1"), b"wrapped") == b"key"


@pytest.mark.thorough
@pytest.mark.parametrize("service", ["aws"], indirect=True)
@pytest.mark.parametrize(
    ("code", "attempts"), [("ThrottlingException", 3), ("AccessDeniedException", 1)]
)
def test_aws_is_asked_again_only_after_a_transient_error(restart, kms_key, code, attempts):
    requests = []
    with servers.failing_aws(400, code, [lambda path, answer: requests.append(path)]) as port:
        restart(port)
        with pytest.raises(KeyringError, match=code):
            keyring()
    assert len(requests) == attempts


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("service", "fault"),
    [
        ("google", {"http_status": 503}),
        ("google", {"http_status": 429}),
        ("google", {"plaintextCrc32c": "1"}),
        ("azure", {"http_status": 503}),
    ],
    indirect=["service"],
)
def test_one_bad_answer_is_no_outage(service, restart, kms_key, fault):
    faults = [fault]

    def spoil(path, answer):
        if faults and "error" not in answer:
            answer.update(faults.pop())

    restart()
    service.observers.append(spoil)
    try:
        assert (keyring().primary.kid, faults) == ("a", [])
    finally:
        service.observers.remove(spoil)


def test_the_checksum_matches_rfc_3720():
    assert [crc32c(bytes(32)), crc32c(bytes(range(32)))] == [0x8A9136AA, 0x46DD794E]


@pytest.mark.thorough
@pytest.mark.parametrize("service", ["google"], indirect=True)
@pytest.mark.parametrize(
    "damage",
    [{"verifiedPlaintextCrc32c": False}, {"ciphertextCrc32c": "1"}, {"plaintextCrc32c": "1"}],
)
def test_a_wrong_checksum_of_google_is_refused(service, kms_key, damage):
    service.observers.append(lambda path, answer: answer.update(damage))
    try:
        with pytest.raises(CommandError, match="CRC32C"):
            keys("generate", "--wrap", kms_key)
    finally:
        service.observers.clear()


@pytest.mark.thorough
@pytest.mark.parametrize("service", ["azure"], indirect=True)
def test_unwrapping_does_not_try_to_download_the_key_from_azure(service, restart, kms_key):
    restart()
    paths = []
    service.observers.append(lambda path, answer: paths.append(path))
    try:
        assert keyring().primary.kid == "a"
    finally:
        service.observers.clear()
    assert {path.rpartition("/")[2] for path in paths} == {"unwrapkey"}


def test_migrate_records_the_fingerprint(database, kms_key):
    fingerprints.record_after_migrate(using="default")
    recorded = fingerprints.known_fingerprints("default")["default", "a"]
    assert recorded.fingerprint == keyring().primary.fingerprint


@pytest.mark.parametrize(
    "spoil",
    [
        lambda text, key: text.replace("a:", "b:", 1),
        lambda text, key: text.replace("primary", "main"),
        lambda text, key: text.rpartition(".")[0],
        lambda text, key: entry("a"),
        lambda text, key: keys("generate", "--kid", "a", "--ring", "index", "--wrap", key),
    ],
    ids=["other id", "state", "cut off", "plaintext", "other keyring"],
)
def test_a_wrong_entry_is_a_mistake_and_not_an_outage(kms_key, path, spoil):
    path.write_text(spoil(path.read_text(), kms_key))
    with pytest.raises(KeyringError) as raised:
        keyring()
    assert (raised.value.cause, raised.value.place) == ("form", "default")


def test_a_wrapped_entry_in_a_plain_keyring_names_the_provider(kms_key, path):
    with pytest.raises(KeyringError, match="WrappedKeys"):
        parse_keyring(path.read_text())


def test_a_plaintext_key_is_not_printed_for_a_wrapped_keyring(restart):
    with pytest.raises(CommandError, match="--wrap"):
        keys("generate")
    assert parse_keyring(keys("generate", "--ring", "index"))


def test_one_entry_can_be_rewrapped(kms_key):
    assert keys("wrap", kms_key, "--kid", "a").startswith("a:primary:kms.")
    with pytest.raises(CommandError):
        keys("wrap", kms_key, "--kid", "missing")


def test_files_are_read_as_people_save_them(restart, kms_key, path, tmp_path):
    path.write_text(f"# keys\n{path.read_text()}", encoding="utf-16", newline="\r\n")
    token = tmp_path / "token"
    token.write_text(f"{servers.VAULT_TOKEN}\r\n", encoding="utf-8-sig")
    restart(TOKEN="expired", TOKEN_FILE=token)
    assert keyring().primary.kid == "a"


def test_a_function_can_supply_the_client(service, settings, kms_key):
    import hvac

    def client():
        return hvac.Client(f"http://127.0.0.1:{service.port}", token=servers.VAULT_TOKEN)

    for given in (client, client()):
        services = {"default": {"BACKEND": f"{servers.KMS}.VaultTransit", "CLIENT": given}}
        settings.OUTBOX_ENCRYPTION = {**settings.OUTBOX_ENCRYPTION, "KMS": services}
        assert keyring().primary.kid == "a"


@pytest.mark.parametrize(
    "encryption",
    [
        {"KMS": {"BACKEND": f"{servers.KMS}.AwsKms"}},
        {"KMS": {"default": {"BACKEND": "builtins.dict"}}},
        {"KMS": {"default": {"BACKEND": f"{servers.KMS}.AzureKeyVault"}}},
        {"KMS": {"default": {"BACKEND": f"{servers.KMS}.VaultTransit", "TIMEOUT": "3"}}},
        {"KEYRINGS": {"default": {"BACKEND": WRAPPED_KEYS, "PATH": "keys"}}},
        {"KEYRINGS": {"default": {"BACKEND": WRAPPED_KEYS}}},
        {"RELOAD_INTERVAL": 0},
    ],
)
def test_wrong_settings_are_reported(settings, encryption):
    settings.OUTBOX_ENCRYPTION = encryption
    assert len(conf.settings_problems()) == 1


def test_a_misspelt_option_is_named(restart):
    restart(NAME_SPACE="shop")
    with pytest.raises(CommandError, match="name_space"):
        keys("generate", "--wrap", "shop")


def test_a_missing_client_names_the_extra(settings, monkeypatch):
    monkeypatch.setitem(sys.modules, "hvac", None)
    settings.OUTBOX_ENCRYPTION = {"KMS": {"default": {"BACKEND": f"{servers.KMS}.VaultTransit"}}}
    assert "pip install hvac" in conf.settings_problems()[0][0]


def test_no_client_is_imported_unless_it_is_used():
    vendors = "{'boto3', 'botocore', 'hvac', 'google.cloud.kms', 'azure.core'}"
    code = f"import sys, django_outbox.encryption.conf; assert not {vendors} & set(sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)
