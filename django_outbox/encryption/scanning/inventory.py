"""Count the stored values by key, and name the places that cannot be counted.

``outbox_keys status``, ``outbox_keys destroy`` and ``outbox_reencrypt`` all report this inventory, so
they cannot disagree on whether a key is in use.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol

from django.apps import apps
from django.db import Error

from django_outbox.encryption import conf
from django_outbox.encryption.hooks import messaging
from django_outbox.encryption.models import ExportedKey
from django_outbox.encryption.scanning.locations import Location
from django_outbox.encryption.scanning.survey import Gap, Locatable, Survey, locations_of


@dataclass(frozen=True, slots=True)
class Census:
    """The number of stored values that use each key id. NULL values are not counted."""

    kids: Mapping[str, int] = field(default_factory=dict)
    index_kids: Mapping[str, int] = field(default_factory=dict)
    #: The number of values that are plaintext, or are too damaged to contain a key id.
    keyless: int = 0
    #: The number of encrypted values that should have a blind index tag but have none.
    untagged: int = 0
    #: The number of per-person keys, by the id of the key in the keyring ``subjects`` that encrypts
    #: them.
    wrapping_kids: Mapping[str, int] = field(default_factory=dict)
    #: The number of values that are encrypted with a person's own key.
    per_subject: int = 0
    #: The number of values that need a key of another service, by topic and then by key id.
    topic_kids: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    #: How many of ``topic_kids`` are in received events that are finished, so that only a replay or a
    #: restore would read them. It has an entry, which may be 0, for each key of a received event.
    replay_only: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    #: How many of ``topic_kids`` are unfinished, and need another key than the imported one with their id.
    wrong_topic_kids: Mapping[str, Mapping[str, int]] = field(default_factory=dict)

    def awaiting(self, topic: str, kid: str) -> int:
        """Return the number of values under another service's key, except those in ``replay_only``."""
        return self.topic_kids[topic][kid] - self.replay_only.get(topic, {}).get(kid, 0)

    def of_ring(self, name: str) -> Mapping[str, int]:
        """Return the number of stored values for each key id of the named keyring."""
        by_ring = {conf.INDEX: self.index_kids, conf.SUBJECTS: self.wrapping_kids}
        return by_ring.get(name, self.kids)

    @property
    def total(self) -> int:
        """The total number of values, with or without a key."""
        with_key = sum(self.kids.values()) + sum(self.wrapping_kids.values()) + self.per_subject
        imported = sum(sum(kids.values()) for kids in self.topic_kids.values())
        return with_key + imported + self.keyless


class Countable(Locatable, Protocol):
    """The part of the ``Source`` interface that an inventory needs."""

    def census(self, using: str) -> Census:
        """Count the stored values by key id."""
        ...


@dataclass(frozen=True, slots=True)
class Inventory:
    """The counts of each source in each database and tenant, and what could not be inspected."""

    counts: dict[str, dict[Location, Census]]
    gaps: list[Gap]

    @classmethod
    def take(cls, sources: Sequence[Countable], surveyed: Survey) -> Inventory:
        """Count the values of these sources wherever the survey has found them."""
        inventory = cls({source.name: {} for source in sources}, list(surveyed.gaps))
        for source in sources:
            for location in surveyed.found[source.name]:
                try:
                    with location.entered():
                        inventory.counts[source.name][location] = source.census(location.alias)
                except Error as error:
                    if (source.name, location) not in surveyed.unwritable:
                        raise
                    problem = f"it could not be read in {location} ({type(error).__name__})."
                    inventory.gaps.append(Gap(source.name, problem, location.alias))
        return inventory

    def by_name(self) -> dict[str, dict[str, Census]]:
        """Return ``counts`` with each database and tenant as text."""
        return {
            name: {str(location): counted for location, counted in by_location.items()}
            for name, by_location in self.counts.items()
        }

    def uses(self, ring: str) -> dict[str, str]:
        """Return, for each key id of the keyring that is in use, a text that says where."""
        places = defaultdict(list)
        for name, location, counted in self._entries():
            for kid, count in counted.of_ring(ring).items():
                if count:
                    places[kid].append(f"{name} {count:,} ({location})")
        return {kid: ", ".join(places[kid]) for kid in sorted(places)}

    def imported(self) -> Counter[tuple[str, str]]:
        """Return the number of values that still need another service's key, by topic and key id."""
        total = Counter[tuple[str, str]]()
        for _, _, counted in self._entries():
            for topic, kids in counted.topic_kids.items():
                total.update({(topic, kid): counted.awaiting(topic, kid) for kid in kids})
        return +total

    def keyless(self) -> Counter[str]:
        """Return the number of values in each source that are plaintext or have no key id."""
        total = Counter[str]()
        for name, _, counted in self._entries():
            total[name] += counted.keyless
        return +total

    def _entries(self) -> Iterator[tuple[str, Location, Census]]:
        for name, by_location in self.counts.items():
            for location, counted in by_location.items():
                yield name, location, counted


def how_to_release(ring: str) -> str:
    """Return what an operator must do so that no stored value uses an old key of this keyring."""
    option = " --index" if ring == conf.INDEX else ""
    return (
        f"Run outbox_reencrypt{option} while the key is in the keyring as retired. For values that"
        ' remain, see "If the key is still in use" in docs/encryption.md.'
    )


def exported_kids(among: Collection[str] | None = None) -> dict[tuple[str, str], set[str]]:
    """Return the exported key ids for each topic and recipient. ``among`` limits the databases."""
    exported = defaultdict(set)
    for location in locations_of(ExportedKey, among):
        with location.entered():
            for row in ExportedKey.objects.using(location.alias).order_by("topic", "recipient"):
                exported[row.topic, row.recipient].add(row.kid)
    return exported


_BUILT_IN: Final = ("django_outbox.", "django_outbox_encryption.", "django_outbox_webhooks.")
_BACKUPS: Final = "backups, dumps and archives. They need the keys with which they were written."
_QUEUES: Final = (
    "messages in brokers' queues and dead-letter queues. Those from before a rotation need the"
    " old key until they are handled."
)
_SERVICES: Final = "other services that have an exported key%s. Run outbox_keys status there too."
#: An export without --for leaves no record, so a project cannot know that it has exported nothing.
_SERVICES_IF_ANY: Final = (
    "other services, if you have ever given one a key with outbox_keys export. In that case, run"
    " outbox_keys status there too."
)


def unseen_places(
    ring: str = conf.DEFAULT, kid: str | None = None, among: Collection[str] | None = None
) -> list[str]:
    """Return the places outside the databases that may need the keyring, or this key of it."""
    if ring != conf.DEFAULT or not apps.is_installed("django_outbox"):
        return [_BACKUPS]
    exported = exported_kids(among).items()
    holders = sorted({name for (_, name), kids in exported if kid is None or kid in kids})
    known = f", such as {', '.join(holders)}" if holders else ""
    return [_QUEUES, _SERVICES % known, _BACKUPS]


def in_this_project(places: Sequence[str]) -> list[str]:
    """Leave out the places to which the settings send nothing, and mark those that may not exist.

    Destroying a key cannot be undone, so that names every place: the settings may have changed.
    """
    absent = []
    if not (messaging.uses_broker() or conf.encryption_settings().topic_providers):
        absent.append(_QUEUES)
    unrecorded = _SERVICES % ""  # A recorded export names its service, and so it stays.
    if not messaging.sends_to_others():
        absent.append(unrecorded)
    present = [each for each in places if each not in absent]
    return [_SERVICES_IF_ANY if each == unrecorded else each for each in present]


def is_built_in(source: str) -> bool:
    """Return whether the source with this name is a table of this package, which may be unused."""
    return source.startswith(_BUILT_IN)


def not_counted(places: Sequence[object]) -> list[str]:
    """Return the lines with which every key command names what it has not seen."""
    return [f"Not counted: {place}" for place in places]
