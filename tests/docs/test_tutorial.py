"""The pages that begin in an empty directory, done as they say."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.pages import DOCS, Reader

#: Each test builds a project from nothing.
pytestmark = [pytest.mark.thorough, pytest.mark.timeout(900)]

SERVICES = """
```console
$ python -m django startproject billing
$ python -m django startproject ledger
```
```{code-block} python
:caption: billing/billing/settings.py (at the end)

INSTALLED_APPS += ["django_outbox", "billing"]
DATABASES["default"]["OPTIONS"] = {"transaction_mode": "IMMEDIATE"}
```
```{code-block} python
:caption: ledger/ledger/settings.py (at the end)

INSTALLED_APPS += ["django_outbox", "ledger"]
DATABASES["default"]["OPTIONS"] = {"transaction_mode": "IMMEDIATE"}
```
```{code-block} python
:caption: billing/billing/events.py

from django_outbox.event_types import event_type

@event_type("invoice.issued")
class InvoiceIssued:
    schema = {"type": "object", "properties": {"number": {"type": "string"}}}
```
"""


def test_the_tutorial_works_as_it_is_written(tmp_path: Path) -> None:
    done = Reader(tmp_path, {"DJANGO_SETTINGS_MODULE": "shop.settings"}).follow("howto/tutorial.md")
    assert {"python", "pycon", "console"} == {block.language for block in done}


@pytest.mark.full
def test_a_receiver_takes_its_event_type_from_the_senders_snapshot(tmp_path: Path) -> None:
    page = (DOCS / "howto/share-events.md").read_text("utf-8")
    Reader(tmp_path).do(SERVICES + page)
