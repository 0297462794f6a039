"""Which keys there are, who else has them, how many values name each, and which values cannot be read."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

from django_outbox.encryption import conf, fingerprints, rotation
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.encryption.keyrings import Keyring, KeyState
from django_outbox.encryption.locations import Location
from django_outbox.encryption.models import ExportedKey, KeyFingerprint
from django_outbox.encryption.rotation import Census, Source, Task
from django_outbox.encryption.survey import Inspectable, locations_of, survey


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


@dataclass(frozen=True, slots=True)
class Undecryptable:
    """Sampled values of one source that the key which they name did not decrypt."""

    HINT: ClassVar[str] = (
        "The keyring lacks the key that encrypted them or has another key under its id, or the values"
        " are damaged or were encrypted for another field. Put the original key into the keyring."
    )

    source: str
    location: str
    kid: str
    failed: int
    tried: int

    @property
    def is_total(self) -> bool:
        """Whether no sampled value under this key could be decrypted."""
        return self.failed == self.tried

    def __str__(self) -> str:
        return (
            f"{self.source} ({self.location}): {self.failed:,} of {self.tried:,} sampled values under"
            f" the key {self.kid!r} could not be decrypted."
        )


def undecryptable(
    source: Source, location: Location, kids: Collection[str] = ()
) -> list[Undecryptable]:
    """Try the keys on a sample of the source's values. The location's tenant must be active.

    This does not rely on fingerprints, which a copy of the data may lack or have for the wrong key.
    Keys that were disabled or destroyed on purpose are left out.
    """
    if not isinstance(source, Inspectable):
        return []
    off = {
        key.kid for key in conf.keyring() if key.state in (KeyState.DISABLED, KeyState.DESTROYED)
    }
    counts = Counter(source.try_decrypting(location.alias, kids))
    return [
        Undecryptable(source.name, str(location), kid, failed, failed + counts[kid, True])
        for (kid, is_decrypted), failed in sorted(counts.items())
        if not is_decrypted and kid not in off
    ]


def unreadable(
    source: str, location: Location, counted: Census, rings: Mapping[str, Keyring | None]
) -> Iterator[Unreadable]:
    """The keys that counted values name and these rings cannot use. None: the ring is not there."""
    known, using = fingerprints.known_fingerprints(location.alias), str(location)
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
    found = list(unreadable(source.name, Location(using), source.census(using), by_name))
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
    for location in locations_of(ExportedKey):
        with location.entered():
            rows = list(ExportedKey.objects.using(location.alias).order_by("topic", "recipient"))
        for row in rows:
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


def _verified(
    source: Source, location: Location, counted: Census, rings: Mapping[str, Keyring]
) -> tuple[list[Unreadable], list[Undecryptable]]:
    """Return the values that have no usable key, and the other values that failed to decrypt."""
    wanted = {name: rings.get(name) for name in conf.RINGS}
    lost = list(unreadable(source.name, location, counted, wanted))
    kids = set(counted.kids) - {each.kid for each in lost if each.keyring == conf.DEFAULT}
    failed = undecryptable(source, location, kids) if kids else []
    return lost, [each for each in failed if each.kid in kids]


def key_report(*, count: bool = True, ignore: Collection[str] = ()) -> KeyReport:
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
    for location in locations_of(KeyFingerprint):
        with location.entered():
            recorded = fingerprints.known_fingerprints(location.alias)
        for (name, kid), row in recorded.items():
            if kid in keys.get(name, {}):
                known, ring = keys[name][kid], rings[name]
                known["first_used_at"] = known["first_used_at"] or row.first_used_at
                wrong = fingerprints.key_mismatch(row, ring.keys[kid], ring)
                if wrong is not None:
                    problems.append(f"{wrong} (database {location})")
    values: dict[str, dict[str, Census]] = {}
    lost: list[Unreadable] = []
    if count:
        surveyed = survey(rotation.sources(), ignore=ignore)
        values = rotation.census(surveyed)
        problems += map(str, surveyed.gaps)
        for source in rotation.sources():
            for location in surveyed.found[source.name]:
                counted = values[source.name][str(location)]
                with location.entered():
                    without_key, failed = _verified(source, location, counted, rings)
                lost += without_key
                problems += (f"{each} {each.HINT}" for each in failed)
    exports = list(_exports(rings[conf.DEFAULT])) if conf.DEFAULT in rings else []
    return KeyReport(keys, topics, exports, values, [*problems, *map(str, lost)], lost)
