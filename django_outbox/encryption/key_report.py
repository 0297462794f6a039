"""Which keys there are, who else has them, how many values name each, and which values cannot be read."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from django_outbox.encryption import conf, fingerprints, rotation
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.encryption.keyrings import Keyring
from django_outbox.encryption.models import ExportedKey, KeyFingerprint
from django_outbox.encryption.rotation import Census, Source, Task


@dataclass(frozen=True, slots=True)
class Unreadable:
    """Values of one source on one database that name a key which its keyring cannot use.

    Under an index key they open, and look-ups do not find them.
    """

    source: str
    database: str
    keyring: str
    kid: str
    values: int
    reason: str

    def __str__(self) -> str:
        return (
            f"{self.source} ({self.database}): {self.values:,} values name the key {self.kid!r}, which"
            f" the keyring {self.keyring!r} cannot use: it {self.reason}"
        )


def unreadable(
    source: str, using: str, counted: Census, rings: Mapping[str, Keyring | None]
) -> Iterator[Unreadable]:
    """The keys that counted values name and these rings cannot use. None: the ring is not there."""
    known = fingerprints.known_fingerprints(using)
    for name, ring in rings.items():
        kids = counted.index_kids if name == conf.INDEX else counted.kids
        for kid, count in sorted(kids.items()):
            if ring is None:
                yield Unreadable(source, using, name, kid, count, "could not be loaded.")
            elif (wrong := fingerprints.key_problem(ring, kid, known)) is not None:
                yield Unreadable(source, using, name, kid, count, wrong.reason)


def find_unreadable(source: Source, using: str, rings: Iterable[Keyring]) -> list[Unreadable]:
    """Count a source's unreadable values, without those that need no key any more.

    Those are the ones that ``outbox_reencrypt`` leaves alone, published messages say. Counting reads every
    value, so it is done only where a key that was recorded there is missing.
    """
    by_name = {ring.name: ring for ring in rings}
    if not fingerprints.keys_are_missing(by_name.values(), using):
        return []
    found = list(unreadable(source.name, using, source.census(using), by_name))
    current = [each for each in found if by_name[each.keyring].primary.kid == each.kid]
    if len(current) == len(found):
        return found
    try:
        is_done = not source.remaining(Task(using=using, index=conf.INDEX in by_name))
    except EncryptionError:
        is_done = False  # One of the wrong keys was needed to tell.
    return current if is_done else found


@dataclass(frozen=True, slots=True)
class Export:
    """Which of the ring's keys another service was given for a topic, and which it was not."""

    topic: str
    recipient: str
    given: list[str]
    missing: list[str]

    def __str__(self) -> str:
        missing = f", not {', '.join(self.missing)}" if self.missing else ""
        return f"{self.topic} for {self.recipient}: {', '.join(self.given)}{missing}"


def _exports(ring: Keyring) -> Iterator[Export]:
    exported: dict[tuple[str, str], set[str]] = {}
    for alias in rotation.databases_with(ExportedKey):
        for row in ExportedKey.objects.using(alias).order_by("topic", "recipient"):
            exported.setdefault((row.topic, row.recipient), set()).add(row.kid)
    active = [key.kid for key in ring.active]
    for (topic, recipient), kids in exported.items():
        given = [kid for kid in active if kid in kids]
        if given:
            yield Export(topic, recipient, given, [kid for kid in active if kid not in kids])


@dataclass(frozen=True, slots=True)
class KeyReport:
    """Ids, states, fingerprints and counts; no key and no value."""

    #: ring -> kid -> what is known of the key.
    keys: dict[str, dict[str, dict[str, Any]]]
    #: topic -> ids of the keys that another service exported for it.
    topic_keys: dict[str, list[str]]
    exports: list[Export]
    #: source -> database -> counts.
    values: dict[str, dict[str, Census]]
    problems: list[str]
    #: Those of the problems that are values under a key which cannot be used.
    unreadable: list[Unreadable]

    def lines(self) -> Iterator[str]:
        """The report as lines of text."""
        for ring, keys in self.keys.items():
            yield f"keyring {ring}"
            for kid, known in keys.items():
                used = known["first_used_at"]
                since = f"first used {used:%Y-%m-%d}" if used else "never used"
                yield f"  {kid:<12} {known['state']:<10} {known['fingerprint']}  {since}"
        for topic, kids in self.topic_keys.items():
            yield f"{topic} of another service: {', '.join(kids) or 'no key'}"
        yield from map(str, self.exports)
        for source, by_database in self.values.items():
            for using, counted in by_database.items():
                parts = [f"{kid} {count:,}" for kid, count in sorted(counted.kids.items())]
                parts += [f"index {k} {count:,}" for k, count in sorted(counted.index_kids.items())]
                if counted.keyless:
                    parts.append(f"in clear {counted.keyless:,}")
                if counted.untagged:
                    parts.append(f"not indexed {counted.untagged:,}")
                counts = f": {', '.join(parts)}" if parts else ""
                yield f"{source} ({using}): {counted.total:,} values{counts}"
        for problem in self.problems:
            yield f"PROBLEM {problem}"


def key_report(*, count: bool = True) -> KeyReport:
    """Look at the rings, the fingerprints and, where values are counted, at every source."""
    rings: dict[str, Keyring] = {}
    problems: list[str] = []
    for name in conf.encryption_settings().providers:
        try:
            rings[name] = conf.keyring(name)
        except EncryptionError as error:
            problems.append(str(error))
    topics: dict[str, list[str]] = {}
    for topic in conf.encryption_settings().topic_providers:
        try:
            topics[topic] = [key.kid for key in conf.topic_keys(topic)]
        except EncryptionError as error:
            problems.append(str(error))
    keys: dict[str, dict[str, dict[str, Any]]] = {
        ring.name: {
            key.kid: {
                "state": str(key.state),
                "fingerprint": key.fingerprint,
                "first_used_at": None,
            }
            for key in ring
        }
        for ring in rings.values()
    }
    for alias in rotation.databases_with(KeyFingerprint):
        for (name, kid), row in fingerprints.known_fingerprints(alias).items():
            if kid in keys.get(name, {}):
                known, ring = keys[name][kid], rings[name]
                known["first_used_at"] = known["first_used_at"] or row.first_used_at
                wrong = fingerprints.key_mismatch(row, ring.keys[kid], ring)
                if wrong is not None:
                    problems.append(f"{wrong} (database {alias})")
    values = rotation.census() if count else {}
    lost = [
        each
        for source, by_database in values.items()
        for using, counted in by_database.items()
        for each in unreadable(
            source, using, counted, {name: rings.get(name) for name in conf.RINGS}
        )
    ]
    exports = list(_exports(rings[conf.DEFAULT])) if conf.DEFAULT in rings else []
    return KeyReport(keys, topics, exports, values, [*problems, *map(str, lost)], lost)
