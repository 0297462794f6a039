"""Keep a new primary key from encrypting the events of a receiver that has not been given it.

A *receiver* is a service that was named in ``outbox_keys export --for``. ``migrate`` refuses such a key.
A process that reloads its keyring runs no ``migrate``, so it keeps the former key for these events.
"""

from __future__ import annotations

import shlex
import sys
from collections import defaultdict
from dataclasses import replace
from math import inf
from time import monotonic
from typing import Any

from django.core.management.base import CommandError
from django.db import DatabaseError, router

from django_outbox.encryption import conf, rotation
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.encryption.keys.fingerprints import KNOWN_FOR, known_fingerprints
from django_outbox.encryption.keys.keyrings import Key, Keyring
from django_outbox.encryption.models import ExportedKey, KeyFingerprint
from django_outbox.encryption.scanning.survey import Inspectable, locations_of, survey
from django_outbox.encryption.subjects import has_persons_keys
from django_outbox.foundation.libraries.loggers import lasting_logger
from django_outbox.foundation.orm.tables import has_table, is_configured
from django_outbox.foundation.orm.tenancy import confined_tenant

logger = lasting_logger("django_outbox.encryption")

#: For each keyring, topic and database, the keyring that encrypts the events, and until when.
_chosen: dict[tuple[Keyring, str, str], tuple[Keyring, float]] = {}
conf.on_change.append(_chosen.clear)


def refuse_unshared_key(*, using: str, **kwargs: Any) -> None:
    """Raise ``CommandError`` if the primary key is new, and a receiver has only older keys.

    A key that has encrypted a stored value is not new, so refusing it would prevent nothing. It gets a
    warning instead.
    """
    if conf.settings_problems() or not has_table(ExportedKey, using):
        return
    if confined_tenant(ExportedKey):  # The migration of the shared tables checks them.
        return
    exports = list(ExportedKey.objects.using(using).order_by("recipient", "topic"))
    if not exports:
        return
    try:
        kid = conf.keyring().primary.kid
    except EncryptionError:
        return  # The checks of the keyrings report it.
    known = known_fingerprints(using)
    recorded = {each: row for (ring, each), row in known.items() if ring == conf.DEFAULT}
    behind = _behind(exports, kid, recorded)
    if not behind:
        return
    # A key's fingerprint is recorded before the key encrypts anything.
    if not (kid in recorded and _may_be_in_use(kid)):
        problem = (
            f"Other services have not been given the new primary key {kid!r}, so they could not"
            " decrypt new events. Nothing was migrated."
        )
        raise CommandError(f"{problem} {_remedy(kid, behind)}")
    problem = f"Other services lack the primary key {kid!r}, so they cannot decrypt new events."
    sys.stderr.write(f"{problem} {_remedy(kid, behind)}\n")


def _behind(
    exports: list[ExportedKey], kid: str, recorded: dict[str, KeyFingerprint]
) -> list[tuple[str, str]]:
    """Return the receiver and the topic of each export that still counts and is older than this key."""
    given = defaultdict[tuple[str, str], list[str]](list)
    names: dict[str, str] = {}
    for export in exports:
        is_destroyed = export.kid in recorded and recorded[export.kid].destroyed_at is not None
        if not (is_destroyed or has_persons_keys(export.topic)):
            # MySQL and MariaDB ignore the case of a name, and keep only one of its spellings.
            name = names.setdefault(export.recipient.lower(), export.recipient)
            given[name, export.topic].append(export.kid)
    return [
        place
        for place, kids in given.items()
        if kid not in kids and all(_is_older(each, kid, recorded) for each in kids)
    ]


def _is_older(kid: str, other: str, recorded: dict[str, KeyFingerprint]) -> bool:
    if other not in recorded:
        return True
    return kid in recorded and recorded[kid].pk < recorded[other].pk


def _may_be_in_use(kid: str) -> bool:
    sources = rotation.sources()
    try:
        found = survey(sources).found
    except DatabaseError:  # The tenants' own model may be waiting for its migration.
        return True
    # A sample has the newest values, and so it usually saves counting all of them.
    for uses_key in (_sample_uses, _census_uses):
        for source in sources:
            for location in found[source.name]:
                try:
                    with location.entered():
                        if uses_key(source, location.alias, kid):
                            return True
                except DatabaseError, EncryptionError:
                    # A field's column is yet to be added, but our own tables may await an upgrade.
                    if not isinstance(source, rotation.FieldSource):
                        return True
    return False


def _sample_uses(source: rotation.Source, using: str, kid: str) -> bool:
    return isinstance(source, Inspectable) and (kid, True) in source.try_decrypting(using)


def _census_uses(source: rotation.Source, using: str, kid: str) -> bool:
    return kid in source.census(using).kids


def _remedy(kid: str, behind: list[tuple[str, str]]) -> str:
    lines = ["Give each service the output of its command, and then run migrate again:"]
    for receiver, topic in behind:
        lines.append(_command("export", "--topic", topic, "--kid", kid, "--for", receiver))
    lines.append("If a service gets no such events from this database, run this instead:")
    for receiver, topic in behind:
        lines.append(_command("forget", "--topic", topic, "--for", receiver))
    return "\n".join(lines)


def _command(*words: str) -> str:
    return f"  manage.py outbox_keys {shlex.join(words)}"


def shared_keyring(ring: Keyring, topic: str, using: str) -> Keyring:
    """Return the reloaded keyring, with its former primary key while a receiver of the topic needs that.

    Refusing the event instead would fail the transaction that enqueues it.
    """
    previous, expires_at = _chosen.get((ring, topic, using), (ring, -inf))
    if monotonic() < expires_at:
        return previous
    key = _shared_key(ring, topic, using)
    if key is ring.primary:
        _chosen[ring, topic, using] = ring, inf
        return ring
    if key is not previous.primary:
        logger.warning(
            "Events of %r keep the key %r, because a service has not been given the new primary key"
            " %r. To see which, run: manage.py outbox_keys status",
            topic,
            key.kid,
            ring.primary.kid,
            extra={"event": "keys_reload_failed", "keyring": ring.name},
        )
    held = replace(ring, primary=key)
    # Destroying a key waits only until every process has read the fingerprints again.
    _chosen[ring, topic, using] = held, monotonic() + KNOWN_FOR
    return held


def _shared_key(ring: Keyring, topic: str, using: str) -> Key:
    """Return the latest of this process's primary keys that has left no receiver of the topic behind."""
    home = router.db_for_write(ExportedKey)
    if not (is_configured(home) and has_table(ExportedKey, home)):
        return ring.primary
    holders = defaultdict[str, set[str]](set)
    for export in ExportedKey.objects.using(home).filter(topic=topic):
        holders[export.kid].add(export.recipient.lower())
    if not holders:
        return ring.primary
    usable = {key.kid for key in ring.active}
    for (name, kid), row in known_fingerprints(using).items():
        if name == ring.name and row.destroyed_at is not None:
            usable.discard(kid)
    chosen, *later = [*(kid for kid in ring.former_primaries if kid in usable), ring.primary.kid]
    for kid in later:
        if holders[chosen] <= holders[kid]:
            chosen = kid
    return ring.keys[chosen]


def forget(receiver: str, topic: str) -> int:
    """Delete the records of the topic's keys that the receiver was given, and return their number."""
    deleted = 0
    for location in locations_of(ExportedKey):
        with location.entered():
            rows = ExportedKey.objects.using(location.alias)
            deleted += rows.filter(recipient__iexact=receiver, topic=topic).delete()[0]
    return deleted
