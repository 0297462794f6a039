"""The reference of the commands has each of them, and the keys of the statistics."""

from __future__ import annotations

import re
from pathlib import Path

from tests.docs.commands_reference import with_current_options

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs" / "reference" / "commands.md").read_text(encoding="utf-8")
HOMES = (
    "django_outbox/management/commands",
    "django_outbox/encryption/management/commands",
    "django_outbox/webhooks/management/commands",
)
NAMES = sorted(path.stem for home in HOMES for path in (ROOT / home).glob("outbox_*.py"))


def test_every_command_has_a_section_with_the_options_of_its_parser() -> None:
    assert sorted(re.findall(r"^## (\w+)$", PAGE, re.MULTILINE)) == NAMES
    assert sorted(re.findall(r"^<!-- options of (\w+) -->$", PAGE, re.MULTILINE)) == NAMES


def test_the_options_are_current() -> None:
    assert with_current_options(PAGE) == PAGE, "Run python -m tests.docs.commands_reference"


def test_the_keys_of_the_json_are_those_of_the_stats() -> None:
    described = PAGE.partition("The JSON object")[2].partition("\n## ")[0]
    source = (ROOT / "django_outbox" / "operations" / "monitoring" / "stats.py").read_text(
        encoding="utf-8"
    )
    body = source.partition("\nclass Stats:")[2].partition("def as_json")[2].partition("\ndef ")[0]
    optional, always = body.split("        return {\n", 1)
    keys = re.findall(r'^            "(\w+)":', always + optional, re.MULTILINE)
    keys.append("problems")  # The command adds it.
    assert re.findall(r"^\| `(\w+)` \|", described, re.MULTILINE) == keys
