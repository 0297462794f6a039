"""Stored HTTP responses and the outcomes of external calls can be encrypted."""

from __future__ import annotations

from io import BytesIO, StringIO
from uuid import uuid4

import pytest
from django.core import checks
from django.core.management import call_command
from django.http import HttpResponse
from django.test import RequestFactory

from django_outbox.consumers import idempotent_request, once_outside
from django_outbox.encryption import rotation
from django_outbox.encryption.exceptions import DecryptionFailed, KeyringError, StillInUse
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.idempotency.calls import resolve
from django_outbox.idempotency.reservation import REPLAYED
from django_outbox.models import ExternalCall, StoredResponse
from tests.integration.encryption.conftest import entry, rings
from tests.support.databases import on_every_database
from tests.support.key_service import key_provider_down
from tests.support.messages import received
from tests.support.plans import queries

__all__ = ["rings"]

BODY = b"Ada Lovelace \xff\0"
OUTCOME = {"name": "Ada Lovelace \0\ud800", "large": 2**70}
SOURCES = ["django_outbox.storedresponse", "django_outbox.externalcall"]


@pytest.fixture(autouse=True)
def seal(outbox_settings, rings):
    def turn(on):
        outbox_settings(SEAL_RESPONSES=on, SEAL_OUTCOMES=on)

    turn(None)  # The default, with which the keyring decides.
    return turn


def greet(request):
    return HttpResponse(BODY, status=201, headers={"Location": "/people/Lovelace"})


def forbidden(argument):
    pytest.fail("The work was done, although it must not be.")


def post(key, view=greet, body=b"", stream=None, **options):
    request = RequestFactory().post("/", body, "text/plain", headers={"Idempotency-Key": key})
    if stream is not None:
        request._stream = stream
    try:
        return idempotent_request(**options)(view)(request)
    finally:
        request.close()


def answer(key):
    """Store a response and an outcome, and return a function that asserts that both are replayed."""
    message = received()
    post(key)
    assert once_outside(message, lambda key: OUTCOME) == OUTCOME

    def assert_replayed():
        replay = post(key, forbidden)
        assert (replay.status_code, replay.content, replay[REPLAYED]) == (201, BODY, "true")
        assert replay["Location"] == "/people/Lovelace"
        assert once_outside(message, forbidden) == OUTCOME

    return assert_replayed


def tables():
    responses = StoredResponse.objects.values_list("headers", "body")
    bodies = [(headers, bytes(body or b"")) for headers, body in responses]
    return repr([*bodies, *ExternalCall.objects.values_list("outcome")])


def reencrypt(*options):
    call_command("outbox_reencrypt", *SOURCES, "--batch-size=1", *options, stdout=StringIO())


@pytest.mark.slow
@on_every_database
def test_old_and_new_rows_are_replayed_and_old_ones_can_be_encrypted(database, seal):
    new = answer("new")
    assert "Lovelace" not in tables()
    seal(False)
    old = answer("old")
    new()
    reencrypt()
    seal(True)
    old()
    reencrypt("--dry-run")
    assert "Lovelace" in tables()
    reencrypt()
    assert "Lovelace" not in tables()
    old()


@pytest.mark.slow
@on_every_database
def test_a_rotation_covers_them_even_after_the_settings_are_turned_off(database, seal, rings):
    replays = [answer(str(uuid4())), answer(str(uuid4()))]
    seal(False)
    rings([entry("b"), entry("a", "retired")])
    with pytest.raises(StillInUse, match=r"storedresponse\.headers 2.*externalcall\.outcome 2"):
        rotation.destroy("default", "a", forbidden)
    reencrypt()
    rings([entry("b"), entry("a", "destroyed")])
    for assert_replayed in replays:
        assert_replayed()
    assert "Lovelace" not in tables()
    call_command("outbox_keys", "status", stdout=StringIO())


@pytest.mark.slow
@on_every_database
def test_the_statements_of_a_rotation_do_not_grow_with_the_rows_of_a_batch(database, seal):
    def statements(count):
        StoredResponse.objects.all().delete()
        ExternalCall.objects.all().delete()
        seal(False)
        replays = [answer(f"key-{number}") for number in range(count)]
        seal(True)
        _, total = queries(lambda: call_command("outbox_reencrypt", *SOURCES, stdout=StringIO()))
        assert "Lovelace" not in tables()
        for assert_replayed in replays:
            assert_replayed()
        return total

    assert statements(1) >= statements(4)


def test_without_the_key_no_work_is_started(database):
    with key_provider_down():
        with pytest.raises(KeyringError):
            post("key", forbidden)
        with pytest.raises(KeyringError):
            once_outside(received(), forbidden)
    assert tables() == "[]"


def test_a_value_from_another_row_is_refused_and_the_work_is_not_repeated(database):
    message = received()
    post("mine")
    once_outside(message, lambda key: 1)
    answer("other")
    StoredResponse.objects.update(headers=StoredResponse.objects.latest("pk").headers)
    ExternalCall.objects.update(outcome=ExternalCall.objects.latest("pk").outcome)
    with pytest.raises(DecryptionFailed):
        post("mine", forbidden)
    with pytest.raises(DecryptionFailed):
        once_outside(message, forbidden)


def test_a_plaintext_outcome_may_look_like_an_encrypted_one(database, seal):
    answer("other")
    seal(False)
    message, lookalike = received(), ExternalCall.objects.get().outcome
    once_outside(message, lambda key: lookalike)
    assert once_outside(message, forbidden) == lookalike


def test_an_outcome_that_an_operator_enters_is_encrypted(database):
    messages = [received(), received()]
    for message in messages:
        with pytest.raises(ZeroDivisionError):
            once_outside(message, lambda key: 1 / 0)
    assert resolve(ExternalCall.objects.all(), took_effect=True, outcome=OUTCOME) == 2
    assert "Lovelace" not in tables()
    assert [once_outside(message, forbidden) for message in messages] == [OUTCOME] * 2


def test_a_check_reports_a_missing_keyring(settings, seal):
    seal(True)
    settings.OUTBOX_ENCRYPTION = {}
    found = [each.id for each in checks.run_checks(tags=["django_outbox"])]
    assert found.count("django_outbox_encryption.E063") == 2


# The limit of a request's body.


class Endless(BytesIO):
    """A stream that middleware might install, for example to decompress the body."""

    def seekable(self):
        return False

    def read(self, size=-1):
        return b"x" * size


def test_a_request_that_is_too_large_is_refused_before_it_is_copied(database):
    assert post("a", forbidden, b"x" * 11, max_request_body=10).status_code == 413
    assert post("a", forbidden, stream=Endless(), max_request_body=10).status_code == 413
    assert post("a", forbidden, stream=BytesIO(b"x" * 11), max_request_body=10).status_code == 413
    assert post("a", body=b"x" * 10, max_request_body=10).status_code == 201
    assert post("b", body=b"x" * 11, max_request_body=None).status_code == 201
    with pytest.raises(ImproperlyConfiguredOutbox, match="max_request_body"):
        idempotent_request(max_request_body="1 MB")
