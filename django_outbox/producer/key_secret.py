"""Keep the secret with which the names of ``Replace`` and ``Unique`` keys are hashed.

It is derived from the ``SECRET_KEY`` with which an outbox first uses a key, and is then stored, so
that a new ``SECRET_KEY`` loses no waiting message. Until it is stored, each process derives the same
secret. It is therefore stored after the caller's commit, and no transaction waits for another's insert.

The stored secret does not reveal ``SECRET_KEY``. It is encrypted if the project has a keyring, and is
decrypted only once the settings no longer have that ``SECRET_KEY``.
"""

from __future__ import annotations

import json
from contextlib import nullcontext
from hashlib import sha256
from typing import Any, Final

from django.conf import settings
from django.utils.encoding import force_bytes

from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.foundation.orm.inserting import insert_missing
from django_outbox.foundation.orm.tenancy import configured
from django_outbox.foundation.orm.transactions import on_commit
from django_outbox.models import KeySecret
from django_outbox.models.encrypted_json import Binding, token_in, verify_key
from django_outbox.parts import has_keyring
from django_outbox.tenants import current_tenant

_SALT: Final = b"django_outbox.message_key"
_ADVICE: Final = (
    "SECRET_KEY has changed, so message keys need the secret in the table django_outbox_keysecret. Add the"
    " former value to SECRET_KEY_FALLBACKS. In a copy of another site's database, delete that table's row."
)
_BINDING: Final = Binding("django_outbox.keysecret.secret", str(KeySecret.ID))


def key_secrets(alias: str) -> list[bytes]:
    """Return the secrets with which a key of this outbox may be hashed. The first is for new keys.

    :raises EncryptionError: The stored secret is needed, and cannot be decrypted.
    """
    __traceback_hide__ = True
    own = [
        sha256(_SALT + force_bytes(each)).digest()
        for each in (settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS)
    ]
    by_fingerprint = {_fingerprint(secret): secret for secret in own}
    row = KeySecret.objects.using(alias).filter(pk=KeySecret.ID).first()
    if row is None:
        tenant = current_tenant()
        on_commit(lambda: _store(alias, tenant, own[0]), using=alias, robust=True)
        return list(by_fingerprint.values())
    try:
        first = by_fingerprint.pop(row.fingerprint, None) or secret_in(row)
    except EncryptionError as error:
        error.add_note(_ADVICE)
        raise
    return [first, *by_fingerprint.values()]


def secret_in(row: KeySecret) -> bytes:
    """Return the stored secret, decrypted if necessary."""
    __traceback_hide__ = True
    token = token_in(row.secret)
    return bytes.fromhex(json.loads(_BINDING.decrypt(token)) if token else row.secret["hex"])


def encrypted_secret(secret: bytes) -> dict[str, str]:
    """Encrypt the secret with the keyring's primary key, and return the value for its column."""
    __traceback_hide__ = True
    return _BINDING.encrypt(json.dumps(secret.hex()))


def _fingerprint(secret: bytes) -> str:
    __traceback_hide__ = True
    return sha256(secret).hexdigest()[:32]


def _store(alias: str, tenant: str | None, secret: bytes) -> None:
    """Store the secret unless there is one. After a failure, the next use of a key tries again."""
    __traceback_hide__ = True
    hook = configured()
    # The tenant's block may have ended before the commit.
    with hook.activate(tenant) if hook else nullcontext():
        value: Any = {"hex": secret.hex()}
        if has_keyring():
            verify_key(alias)
            value = encrypted_secret(secret)
        row = KeySecret(pk=KeySecret.ID, fingerprint=_fingerprint(secret), secret=value)
        insert_missing([row], alias)
