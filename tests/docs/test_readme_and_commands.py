"""The README's links lead somewhere, and every command that a page shows exists."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from pathlib import Path

from django.core.management import get_commands, load_command_class

from tests.support.offenders import check_each

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text(encoding="utf-8")
COMMAND = r"""manage\.py (outbox_\w+(?:'[^'\n]*'|"[^"\n]*"|(?!\. )[^`\n|&#)>])*)"""
PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *sorted((ROOT / "docs").rglob("*.md"))]


def shown_commands() -> Iterator[tuple[str, str]]:
    """Every `manage.py outbox_…` in the pages, with the page it stands on.

    The example project's own command, outbox_demo, is run by the acceptance tests.
    """
    for page in PAGES:
        for found in re.findall(COMMAND, page.read_text("utf-8")):
            if not found.startswith("outbox_demo"):
                yield page.relative_to(ROOT).as_posix(), found.strip().rstrip(".,;")


COMMANDS = sorted(set(shown_commands()))


def test_every_command_shown_exists_and_takes_the_options_shown():
    def check(item):
        _page, line = item
        name, *arguments = shlex.split(line.replace("…", ""))
        command = load_command_class(get_commands()[name], name)
        # Placeholders are words in capitals; options that take a choice or a number are given for real.
        command.create_parser("manage.py", name).parse_args(arguments)

    check_each(check, COMMANDS)


def test_the_files_that_the_readme_links_to_exist() -> None:
    links = re.findall(r"\]\((?!https?:)([^)#]+)", README)
    assert links
    assert [link for link in links if not (ROOT / link).exists()] == []


def test_the_files_that_are_named_to_contributors_exist() -> None:
    pages = [ROOT / "CONTRIBUTING.md", *(ROOT / "docs/internals").glob("*.md")]
    text = "".join(page.read_text("utf-8") for page in pages)
    named = re.findall(r"`([\w/]+\.py)`", text) + re.findall(r"\]\((tests/[^)#]+)", text)
    assert len(named) > 80
    paths = [ROOT / ("" if name.startswith("tests/") else "django_outbox") / name for name in named]
    assert [path for path in paths if not path.exists()] == []


def test_nothing_installs_the_package_by_a_name_that_is_not_on_pypi() -> None:
    by_name = re.compile(
        r"install\b[^\n`]*django-transactional-outbox|django-transactional-outbox\["
    )
    files = [*PAGES, *(ROOT / "django_outbox").rglob("*.py")]
    assert [file.name for file in files if by_name.search(file.read_text("utf-8"))] == []
