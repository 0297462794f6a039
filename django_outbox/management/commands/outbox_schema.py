"""``manage.py outbox_schema``: write a snapshot of the event types, or compare them with one."""

from __future__ import annotations

import json
from argparse import ArgumentParser
from pathlib import Path
from typing import Any

from django.core.management.base import CommandError

from django_outbox.event_types.asyncapi import (
    Snapshot,
    breaking_changes,
    incompatibilities,
    snapshot,
)
from django_outbox.event_types.registry import all_event_types
from django_outbox.foundation.libraries.commands import StrictCommand


class Command(StrictCommand):
    help = "Writes a snapshot of all event types, or checks them for breaking changes."

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument(
            "action",
            choices=["write", "check", "compare"],
            help="'write' saves the snapshot. 'check' reports breaking changes since the snapshot"
            " was saved. 'compare' compares this project's event types with the snapshot of"
            " the service that sends them.",
        )
        parser.add_argument(
            "--snapshot",
            type=Path,
            default=Path("event-types.json"),
            help="The path of the snapshot file. Default: event-types.json.",
        )

    def handle(self, *args: Any, **options: Any) -> None:
        path: Path = options["snapshot"]
        current = snapshot(all_event_types())
        if options["action"] == "write":
            text = json.dumps(current, indent=2, ensure_ascii=False, sort_keys=True)
            try:
                path.write_text(text + "\n", encoding="utf-8")
            except OSError as error:
                raise CommandError(f"{path} cannot be written: {error.strerror}.") from error
            self.stdout.write(f"{path}: {len(current)} topics.")
            return
        if options["action"] == "compare":
            self.compare(current, path)
            return
        broken = breaking_changes(_read(path), current)
        if broken:
            lines = "\n".join(f"  {change}" for change in broken)
            raise CommandError(
                f"A published event type has changed:\n{lines}\nRegister the new form as the next"
                " version, with an upcaster from this one."
            )
        self.stdout.write(f"No breaking change against {path}.")

    def compare(self, current: Snapshot, path: Path) -> None:
        """Compare this project's copies of another service's event types with that service's
        snapshot.

        Raise ``CommandError`` if they are incompatible or have no topic in common.
        """
        published = _read(path)
        shared = sorted(current.keys() & published.keys())
        if not shared:
            raise CommandError(f"No topic of {path} is registered here.")
        if found := incompatibilities(current, published):
            lines = "\n".join(f"  {each}" for each in found)
            raise CommandError(
                f"The event types in this project do not match {path}:\n{lines}\nCopy the"
                " sender's schemas, and deploy this service before the sender."
            )
        self.stdout.write(f"These event types match {path}: {', '.join(shared)}.")


def _read(path: Path) -> Snapshot:
    try:
        # Some editors start a file with a byte order mark.
        found: Snapshot = json.loads(path.read_text(encoding="utf-8-sig"))
    except FileNotFoundError:
        raise CommandError(f"There is no {path}: write it with 'outbox_schema write'.") from None
    except OSError as error:
        raise CommandError(f"{path} cannot be read: {error.strerror}.") from error
    except ValueError:
        raise CommandError(
            f"{path} is not JSON. Run 'outbox_schema write' on the released code to recreate it."
        ) from None
    if not isinstance(found, dict):
        raise CommandError(
            f"{path} is not a snapshot. Run 'outbox_schema write' on the released code to"
            " recreate it."
        )
    return found
