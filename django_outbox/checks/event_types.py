"""System checks that the event types are loaded, and fit their consumers."""

from __future__ import annotations

from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from django.core.checks import CheckMessage, Error
from django.core.checks import Warning as CheckWarning

from django_outbox.consumers.registry import all_consumers, registry_problems
from django_outbox.event_types.registry import (
    all_event_types,
    event_types_of,
    version_after_upcasting,
)
from django_outbox.parts import undiscovered


def check_discovery(**kwargs: Any) -> Iterator[CheckMessage]:
    """Report event types beside the settings that nothing imports."""
    if not (package := undiscovered("events")):
        return
    name = f"{package}.events"
    spec: Any = find_spec(name)
    files = [Path(spec.origin)] if spec.origin else []
    for folder in spec.submodule_search_locations or ():
        files += Path(folder).rglob("*.py")
    if any(each.is_file() and b"@event_type" in each.read_bytes() for each in files):
        yield Error(
            f"Nothing imports the event types in {name}, so their events would not be validated, and"
            " their personal fields would be stored in plaintext.",
            hint=f"Add {package!r} to INSTALLED_APPS, or move the file into an installed app.",
            id="django_outbox.E057",
        )


def check_typed_consumers(**kwargs: Any) -> Iterator[CheckMessage]:
    """Warn if a consumer receives a version of an event for which it has no event class."""
    if registry_problems():
        return  # Reported by the check of the consumers.
    for consumer in all_consumers():
        own = {
            (each.topic, each.version)
            for kind in consumer.event_classes
            for each in event_types_of(kind)
        }
        topics = {topic for topic, _ in own}
        for sent in all_event_types():
            arrives_as = version_after_upcasting(sent.topic, sent.version)
            if sent.topic in topics and (sent.topic, arrives_as) not in own:
                yield CheckWarning(
                    f"Version {sent.version} of {sent.topic!r} reaches the consumer "
                    f"{consumer.name!r} as version {arrives_as}, for which the consumer has "
                    "no event class. Such messages would become dead letters.",
                    hint=f"Name the class of version {arrives_as} in @consumer, or add an upcaster from it.",
                    id="django_outbox.W055",
                )
