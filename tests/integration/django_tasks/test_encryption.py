"""With a keyring, a backend without options stores no argument or result in plaintext."""

import pytest

from django_outbox.encryption.exceptions import KeyringError
from django_outbox.models import OutboxMessage, TaskRun
from django_outbox.relay.loop import Relay
from tests.support.key_service import key_provider_down

from . import tasks

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("project")]

SECRET = "Lovelace"


@pytest.mark.parametrize("has_keyring", [True, False])
def test_the_keyring_decides(settings, has_keyring):
    if not has_keyring:
        settings.OUTBOX_ENCRYPTION = {}
    result = tasks.describe.enqueue(SECRET)
    Relay().drain()
    result.refresh()
    assert SECRET in str(result.return_value)
    for model in (OutboxMessage, TaskRun):
        assert (SECRET in str(model.objects.values().get())) is not has_keyring


def test_a_process_that_cannot_load_the_keys_stores_nothing(settings, monkeypatch):
    with key_provider_down(), pytest.raises(KeyringError):
        tasks.describe.enqueue(SECRET)
    monkeypatch.delenv("OUTBOX_KEYRING", raising=False)
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS_FROM_ENV": True}
    with pytest.raises(KeyringError):
        tasks.describe.enqueue(SECRET)
    assert not OutboxMessage.objects.exists()
