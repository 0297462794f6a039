"""Report on the keys: their states, exports and usage, and the values that cannot be read."""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol, runtime_checkable

from django_outbox.encryption import conf, rotation
from django_outbox.encryption.exceptions import EncryptionError, KeyDestroyed, one_line
from django_outbox.encryption.keys import fingerprints
from django_outbox.encryption.keys.keyrings import Keyring, KeyState
from django_outbox.encryption.keys.persons import LOAD_NEWEST_DUMP
from django_outbox.encryption.models import KeyFingerprint
from django_outbox.encryption.rotation import OF_A_PERSON, Census, Source, Task
from django_outbox.encryption.scanning.inventory import (
    Inventory,
    exported_kids,
    how_to_release,
    in_this_project,
    is_built_in,
    not_counted,
    unseen_places,
)
from django_outbox.encryption.scanning.locations import Location
from django_outbox.encryption.scanning.survey import Inspectable, locations_of, survey

if TYPE_CHECKING:
    from django_outbox.encryption.erasure.rotation import PendingErasure


@dataclass(frozen=True, slots=True)
class Unreadable:
    """A count of the stored values in one column or table whose key is not available.

    Each database is counted separately. If the unavailable key is a blind index key, the values can
    be decrypted, but lookups miss them.
    """

    source: str
    database: str
    keyring: str
    kid: str
    values: int
    reason: str

    def __str__(self) -> str:
        return (
            f"{self.source} ({self.database}): {self.values:,} values need the key"
            f" {self.kid!r}, which the keyring {self.keyring!r} cannot use: it {self.reason}"
        )


@dataclass(frozen=True, slots=True)
class Undecryptable:
    """A count of the sampled values in one column or table that failed to decrypt with one key."""

    source: str
    location: str
    kid: str
    failed: int
    tried: int

    @property
    def hint(self) -> str:
        """What the failure means, and how to fix it."""
        if self.kid == OF_A_PERSON:
            return (
                "The persons' keys are missing or cannot be decrypted with the keyring subjects, or"
                f" the values are damaged or were encrypted for another field. {LOAD_NEWEST_DUMP}"
            )
        return (
            "The keyring lacks the key that encrypted them or has another key under its id, or the"
            " values are damaged or were encrypted for another field. Put the original key into the"
            " keyring."
        )

    @property
    def is_total(self) -> bool:
        """Whether decryption failed for every sampled value that has this key id."""
        return self.failed == self.tried

    def __str__(self) -> str:
        return (
            f"{self.source} ({self.location}): {self.failed:,} of {self.tried:,} sampled values under"
            f" the key {self.kid!r} could not be decrypted."
        )


def undecryptable(
    source: Source, location: Location, kids: Collection[str] = ()
) -> list[Undecryptable]:
    """Decrypt a sample of stored values, and return a count for each key that had failures.

    The sample also includes values of each key id in ``kids``. Keys that were disabled or destroyed
    on purpose are left out of the result. The result is empty for a source that cannot be sampled.

    The caller must activate the tenant of ``location``. This function does not rely on
    fingerprints, because in a copy of the data they may be missing or wrong.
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
    """Yield an ``Unreadable`` count for each key that stored values need but that is unavailable.

    ``counted`` holds the number of values for each key id in the column or table named ``source``.
    In ``rings``, None means that the keyring could not be loaded.
    """
    known, using = fingerprints.known_fingerprints(location.alias), str(location)
    for name, ring in rings.items():
        for kid, count in sorted(counted.of_ring(name).items()):
            if ring is None:
                yield Unreadable(source, using, name, kid, count, "could not be loaded.")
            elif (wrong := fingerprints.key_problem(ring, kid, known)) is not None:
                is_replaceable = name == conf.SUBJECTS and isinstance(wrong, KeyDestroyed)
                reason = (
                    f"has been destroyed. {LOAD_NEWEST_DUMP}" if is_replaceable else wrong.reason
                )
                yield Unreadable(source, using, name, kid, count, reason)


@runtime_checkable
class KeepsHistory(Protocol):
    """A source that also holds finished work, which is read again only if an operator asks for it."""

    def census_of_unfinished(self, using: str) -> Census:
        """Count only the values of work that waits or is dead."""
        ...


def find_unreadable(source: Source, using: str, rings: Iterable[Keyring]) -> list[Unreadable]:
    """Count, by key, the values of a column or table that need a key which is unavailable.

    Counting reads every value, so it is skipped, and the result is empty, unless a key whose
    fingerprint is recorded in the database ``using`` is unavailable.

    An old key is not reported if only finished work uses it, or if ``outbox_reencrypt`` has nothing
    left to do in ``source``. The application runs without such a key, so it must not stop
    ``migrate``. The inventory still counts its values.
    """
    by_name = {ring.name: ring for ring in rings}
    if not fingerprints.keys_are_missing(by_name.values(), using):
        return []
    found = list(unreadable(source.name, Location(using), source.census(using), by_name))
    current = [each for each in found if by_name[each.keyring].primary.kid == each.kid]
    if len(current) == len(found):
        return found
    if isinstance(source, KeepsHistory):
        needed = source.census_of_unfinished(using)
        return [
            each for each in found if each in current or each.kid in needed.of_ring(each.keyring)
        ]
    try:
        is_done = not source.remaining(Task(using=using, index=conf.INDEX in by_name))
    except EncryptionError:
        is_done = False  # Counting the remaining values needed one of the unavailable keys.
    return current if is_done else found


@dataclass(frozen=True, slots=True)
class Export:
    """Which primary and retired keys have been exported to one service for one topic.

    ``given`` lists the ids of the keys that the service has received, and ``missing`` the others.
    """

    topic: str
    recipient: str
    given: list[str]
    missing: list[str]

    def __str__(self) -> str:
        has = f"The service {self.recipient!r} has {_keys(self.given)} for {self.topic!r}"
        if not self.missing:
            return f"{has}."
        kid = self.missing[0] if len(self.missing) == 1 else "KID"
        command = [
            "outbox_keys",
            "export",
            "--topic",
            self.topic,
            "--kid",
            kid,
            "--for",
            self.recipient,
        ]
        return (
            f"{has}, but lacks {_keys(self.missing)}. It cannot decrypt an event whose key it lacks."
            f" Give it the output of: manage.py {shlex.join(command)}"
        )


def _values(number: int) -> str:
    return "1 value" if number == 1 else f"{number:,} values"


def _keys(kids: Sequence[str]) -> str:
    """Return a phrase such as "the keys 'a' and 'b'"."""
    if not kids:
        return "no key"
    *others, last = map(repr, kids)
    return f"the keys {', '.join(others)} and {last}" if others else f"the key {last}"


def _exports(ring: Keyring) -> Iterator[Export]:
    active = [key.kid for key in ring.active]
    for (topic, recipient), kids in exported_kids().items():
        given = [kid for kid in active if kid in kids]
        if given:
            yield Export(topic, recipient, given, [kid for kid in active if kid not in kids])


@dataclass(frozen=True, slots=True)
class KeyReport:
    """The report that ``outbox_keys status`` prints: keys, their usage and any problems.

    It contains no secret key and no stored value.
    """

    #: Each key's state, fingerprint and time of first use, by keyring name and key id.
    keys: dict[str, dict[str, dict[str, Any]]]
    #: For each topic of another service, the ids of the keys that were exported for it.
    topic_keys: dict[str, list[str]]
    exports: list[Export]
    #: The numbers of stored values for each key, by column or table and then by database.
    values: dict[str, dict[str, Census]]
    problems: list[str]
    #: The problems that are caused by values whose key is unavailable.
    unreadable: list[Unreadable]
    #: The erased persons whose data can still be decrypted from backups, until an old key of the
    #: keyring ``subjects`` is destroyed.
    pending_erasures: list[PendingErasure] = field(default_factory=list)
    #: The places that may hold further values, such as brokers' queues.
    not_counted: list[str] = field(default_factory=list)

    def lines(self, *, is_detailed: bool = False) -> Iterator[str]:
        """Yield the report as lines of text. The package's empty tables need ``is_detailed``."""
        for ring, keys in self.keys.items():
            yield f"keyring {ring}"
            for kid, known in keys.items():
                used = known["first_used_at"]
                since = f"first used {used:%Y-%m-%d}" if used else "never used"
                yield f"  {kid:<12} {known['state']:<10} {known['fingerprint']}  {since}"
        yield from self._imported_lines()
        yield from map(str, self.exports)
        for source, by_database in self.values.items():
            for using, counted in by_database.items():
                if is_built_in(source) and not (counted.total or is_detailed):
                    continue
                parts = _by_key(counted.kids, "with")
                parts += _by_key(counted.index_kids, "indexed with")
                parts += _by_key(counted.wrapping_kids, "with")
                parts += [
                    _imported_count(counted, topic, kid)
                    for topic, by_kid in sorted(counted.topic_kids.items())
                    for kid in sorted(by_kid)
                ]
                if counted.per_subject:
                    parts.append(f"{counted.per_subject:,} with persons' keys")
                if counted.keyless:
                    parts.append(f"{counted.keyless:,} in plaintext")
                if counted.untagged:
                    parts.append(f"{counted.untagged:,} not indexed")
                counts = f": {', '.join(parts)}" if parts else ""
                yield f"{source} ({using}): {_values(counted.total)}{counts}"
        yield from map(str, self.pending_erasures)
        yield from not_counted(in_this_project(self.not_counted))

    def _imported_lines(self) -> Iterator[str]:
        counts = [each for by_database in self.values.values() for each in by_database.values()]
        for topic, kids in self.topic_keys.items():
            wrong = sorted({kid for each in counts for kid in each.wrong_topic_kids.get(topic, ())})
            for kid in wrong:
                yield f"The key {kid!r} for {topic!r} differs from the sender's key with this id."
            if others := [kid for kid in kids if kid not in wrong]:
                yield f"This project has {_keys(others)} for {topic!r}, which another service sends."
        if self.topic_keys:
            yield "Such keys are tested only with the messages that wait or are dead in the database."


def _by_key(counts: Mapping[str, int], relation: str) -> list[str]:
    return [f"{count:,} {relation} the key {kid!r}" for kid, count in sorted(counts.items())]


def _imported_count(counted: Census, topic: str, kid: str) -> str:
    about = f"{one_line(topic)} of another service"
    finished = counted.replay_only.get(topic, {}).get(kid)
    if finished is not None:
        about += (
            f": {counted.awaiting(topic, kid):,} waiting or dead, {finished:,} only for a replay"
        )
    return f"{counted.topic_kids[topic][kid]:,} with the key {kid!r} ({about})"


def _verified(
    source: Source, location: Location, counted: Census, rings: Mapping[str, Keyring]
) -> tuple[list[Unreadable], list[Undecryptable]]:
    """Find the unreadable values of one column or table, and return two lists of counts.

    The first counts values whose key is unavailable. The second counts sampled values that failed
    to decrypt although their key is available.
    """
    wanted = {name: rings.get(name) for name in conf.RINGS}
    lost = list(unreadable(source.name, location, counted, wanted))
    kids = set(counted.kids) - {each.kid for each in lost if each.keyring == conf.DEFAULT}
    failed = undecryptable(source, location, kids) if kids else []
    return lost, [each for each in failed if each.kid in kids]


def _missing_topic_keys(
    place: str, counted: Census, topics: Mapping[str, list[str]]
) -> Iterator[str]:
    """Yield a problem for each key that values need, and that ``TOPIC_KEYS`` lacks or has with other bytes."""
    for topic, kids in topics.items():
        for kid in sorted(counted.topic_kids.get(topic, {})):
            count = counted.awaiting(topic, kid)
            if count and kid not in kids:
                yield (
                    f"{place}: {count:,} values need the key {kid!r} of the service that sends"
                    f" {topic!r}. Add it to {conf.place_of_topic_keys(topic)}, or discard their messages."
                )
        for kid, count in sorted(counted.wrong_topic_kids.get(topic, {}).items()):
            yield (
                f"{place}: The key {kid!r} for {topic!r} differs from the sender's key with this id, so"
                f" it cannot decrypt {_values(count)}. Run manage.py outbox_keys export --topic"
                f" {shlex.quote(topic)} --kid {kid} --for NAME in the sender, and replace the key in"
                f" {conf.place_of_topic_keys(topic)} with the output."
            )


def leftovers(inventory: Inventory, rings: Iterable[Keyring]) -> Iterator[str]:
    """Yield a line for each group of counted values that does not use a primary key."""
    for ring in rings:
        for kid, where in inventory.uses(ring.name).items():
            if kid != ring.primary.kid:
                yield (
                    f"The key {kid!r} of the keyring {ring.name!r} is still in use: {where}."
                    " These are numbers of values, and one row can have several values."
                    f" {how_to_release(ring.name)}"
                )
    for (topic, kid), count in sorted(inventory.imported().items()):
        yield (
            f"The service that sends {topic!r} has encrypted {_values(count)} with its key {kid!r},"
            " which this command does not replace. If that key is in TOPIC_KEYS, leave it there until"
            " the messages are handled or discarded."
        )
    for name, count in inventory.keyless().items():
        yield f"{name}: {count:,} values are still in plaintext, or are damaged."


def key_report(*, count: bool = True, ignore: Collection[str] = ()) -> KeyReport:
    """Build the report that ``outbox_keys status`` prints for all keyrings.

    If ``count`` is true, also count each key's stored values. ``ignore`` names the schemas,
    databases or fields that are not reported as a problem if they cannot be inspected.
    """
    rings: dict[str, Keyring] = {}
    problems: list[str] = []
    for name in conf.required_keyrings():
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
    unseen: list[str] = []
    if count:
        sources = rotation.sources()
        surveyed = survey(sources, everywhere=True, ignore=ignore)
        inventory = Inventory.take(sources, surveyed)
        values = inventory.by_name()
        # A database that this project does not write to may be another project's, with other keys.
        # So it is counted, but nothing in it is a problem.
        own_gaps = survey(sources, ignore=ignore).gaps if inventory.gaps else []
        problems += map(str, own_gaps)
        unseen = [*(str(gap) for gap in inventory.gaps if gap not in own_gaps), *unseen_places()]
        for source in sources:
            for location, counted in inventory.counts[source.name].items():
                if (source.name, location) in surveyed.unwritable:
                    continue
                problems += _missing_topic_keys(f"{source.name} ({location})", counted, topics)
                with location.entered():
                    without_key, failed = _verified(source, location, counted, rings)
                lost += without_key
                problems += (f"{each} {each.hint}" for each in failed)
    exports = list(_exports(rings[conf.DEFAULT])) if conf.DEFAULT in rings else []
    pending = []
    if conf.SUBJECTS in rings:
        from django_outbox.encryption.erasure.rotation import pending_erasures  # It is optional.

        pending = list(pending_erasures(rings[conf.SUBJECTS]))
    problems += map(str, lost)
    return KeyReport(keys, topics, exports, values, problems, lost, pending, unseen)
