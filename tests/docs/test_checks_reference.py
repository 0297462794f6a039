"""Every system check has a line in the reference, and a test."""

from __future__ import annotations

import re
from collections import Counter
from pathlib import Path

ROOT = Path(__file__).parents[2]
ID = re.compile(r"django_outbox\.[EWI]\d{3}")

IN_CODE = Counter(
    found
    for source in (ROOT / "django_outbox").rglob("*.py")
    for found in re.findall(r'\bid="(django_outbox\.\w+)"', source.read_text())
)
REFERENCE = (ROOT / "docs/reference/checks.md").read_text()


def test_there_are_checks():
    assert len(IN_CODE) > 15


def test_an_id_belongs_to_one_message():
    assert [each for each, count in IN_CODE.items() if count > 1 or not ID.fullmatch(each)] == []


def test_a_check_has_a_test():
    files = [*(ROOT / "tests/integration/checks").glob("test_*.py")]
    files.append(ROOT / "tests/contract/test_options.py")
    tests = "".join(each.read_text() for each in files)
    assert [each for each in IN_CODE if each not in tests] == []


def test_the_reference_lists_every_check_and_no_other():
    listed = re.findall(r"^\| `(django_outbox\.\w+)` \| [^|]+ \|$", REFERENCE, re.MULTILINE)
    assert sorted(listed) == sorted(IN_CODE)
