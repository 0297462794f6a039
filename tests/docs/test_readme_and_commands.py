"""What README.md and the pages show works: its Python, its links, and every command of ours."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from celery import Celery
from django.core.management import get_commands, load_command_class
from django.db import connection
from django.test.utils import isolate_apps

from django_outbox.conf import settings_problems
from django_outbox.consumers.registry import isolated_registry
from django_outbox.databases import Database
from django_outbox.testing import Outbox
from tests.support.messages import received
from tests.testapp.models import Invoice, LedgerEntry

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text(encoding="utf-8")
PYTHON = re.findall(r"^```python\n(.*?)^```$", README, re.MULTILINE | re.DOTALL)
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


@pytest.mark.parametrize(("page", "line"), COMMANDS)
def test_every_command_shown_exists_and_takes_the_options_shown(page: str, line: str) -> None:
    name, *arguments = shlex.split(line.replace("…", ""))
    command = load_command_class(get_commands()[name], name)
    # Placeholders are words in capitals; options that take a choice or a number are given for real.
    command.create_parser("manage.py", name).parse_args(arguments)


def test_the_files_that_the_readme_links_to_exist() -> None:
    links = re.findall(r"\]\((?!https?:)([^)#]+)", README)
    assert links
    assert [link for link in links if not (ROOT / link).exists()] == []


def test_the_files_that_are_named_to_contributors_exist() -> None:
    named = re.findall(r"`([\w/]+\.py)`", (ROOT / "CONTRIBUTING.md").read_text("utf-8"))
    assert len(named) > 15
    paths = [ROOT / ("" if name.startswith("tests/") else "django_outbox") / name for name in named]
    assert [path for path in paths if not path.exists()] == []


@pytest.mark.parametrize("number", [n for n, code in enumerate(PYTHON) if "OUTBOX = " in code])
def test_the_settings_in_the_readme_are_valid(
    number: int, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OUTBOX_BROKER_URL", "amqp://guest:guest@localhost/%2F")
    shown: dict[str, Any] = {}
    exec(PYTHON[number], shown)
    settings.OUTBOX = shown["OUTBOX"]
    assert settings_problems() == []


def test_the_code_in_the_readme_works(database: Database) -> None:
    invoice = Invoice.objects.create(number="A-1", version=0)
    invoice.total = Decimal(120)  # type: ignore[attr-defined]
    shown: dict[str, Any] = {"Entry": LedgerEntry}
    with isolated_registry():
        exec(PYTHON[0], shown)
        shown["issue_invoice"](invoice)
        Outbox().assert_enqueued("invoice.issued", {"invoice_id": invoice.pk, "total": "120"})
        Outbox().drain()
    assert LedgerEntry.objects.get().amount == 120


def readme_block(word: str) -> str:
    (code,) = [each for each in PYTHON if word in each]
    return code


def test_the_celery_task_in_the_readme_works(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = Celery(set_as_current=False, fixups=[])
    # A shared task would stay registered for the other tests.
    monkeypatch.setattr("celery.shared_task", partial(app.task, shared=False))
    shown: dict[str, Any] = {"Entry": LedgerEntry, "__name__": "readme"}
    exec(readme_block("ConsumerTask"), shown)
    message = received(body='{"invoice_id": 1, "total": "120"}')
    assert [shown["book_invoice"](message) for _ in range(2)] == ["handled", "duplicate"]
    assert LedgerEntry.objects.get().amount == 120


@isolate_apps("tests.testapp")
def test_the_encrypted_field_in_the_readme_can_be_searched(database: Database) -> None:
    model, _, usage = readme_block("BlindIndexField").rpartition("\n\n\n")
    shown: dict[str, Any] = {"__name__": "tests.testapp.readme"}
    exec(model, shown)
    shown["Customer"]._meta.db_table = "readme_customer"
    with connection.schema_editor() as editor:
        editor.create_model(shown["Customer"])
    try:
        exec(usage, shown)
    finally:
        with connection.schema_editor() as editor:
            editor.delete_model(shown["Customer"])
    assert shown["customer"].tax_id == "123-45-6789"


def test_nothing_installs_the_package_by_a_name_that_is_not_on_pypi() -> None:
    by_name = re.compile(
        r"install\b[^\n`]*django-transactional-outbox|django-transactional-outbox\["
    )
    files = [*PAGES, *(ROOT / "django_outbox").rglob("*.py")]
    assert [file.name for file in files if by_name.search(file.read_text("utf-8"))] == []
