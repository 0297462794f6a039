"""Keep ``migrate`` from introducing a primary key that a receiver of exported keys has not been given.

A *receiver* is a service that was named in ``outbox_keys export --for``.
"""

from __future__ import annotations

import shlex
import sys
from collections import defaultdict
from typing import Any

from django.core.management.base import CommandError
from django.db import DatabaseError

from django_outbox.encryption import conf, rotation
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.encryption.keys.fingerprints import known_fingerprints
from django_outbox.encryption.models import ExportedKey, KeyFingerprint
from django_outbox.encryption.scanning.survey import Inspectable, locations_of, survey
from django_outbox.encryption.subjects import has_persons_keys
from django_outbox.foundation.orm.tables import has_table
from django_outbox.foundation.orm.tenancy import confined_tenant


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


def forget(receiver: str, topic: str) -> int:
    """Delete the records of the topic's keys that the receiver was given, and return their number."""
    deleted = 0
    for location in locations_of(ExportedKey):
        with location.entered():
            rows = ExportedKey.objects.using(location.alias)
            deleted += rows.filter(recipient__iexact=receiver, topic=topic).delete()[0]
    return deleted
