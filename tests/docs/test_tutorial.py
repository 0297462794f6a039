"""The pages that begin in an empty directory, done as they say."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.pages import DOCS, Reader, opening, section, set_up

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


def test_a_reader_without_celery_gets_from_the_start_to_a_handled_event(tmp_path: Path) -> None:
    reader = Reader(tmp_path, {"DJANGO_SETTINGS_MODULE": "shop.settings"})
    Reader(tmp_path).do("```console\n$ python -m django startproject shop .\n```")
    [options] = re.findall(r'`("OPTIONS": .+?)`', section("start.md", "Install the package"))
    with (tmp_path / "shop/settings.py").open("a", encoding="utf-8") as settings:
        settings.write(f'DATABASES["default"] |= {{{options}}}\n{set_up()}')

    models, _ = section("start.md", "Handle the event").split("A `ConsumerTask` is")
    reader.do(
        section("start.md", "Set up the keys") + section("start.md", "Send an event") + models
    )
    consuming = opening("howto/database-transport.md")
    reader.do(consuming.replace("manage.py outbox_relay\n", "manage.py outbox_relay --once\n"))

    issuing, results = section("start.md", "Run it").split("Issue an invoice")[1].split("A moment")
    reader.do(f"{issuing}```console\n$ python manage.py outbox_relay --once\n```\n{results}")


@pytest.mark.full
def test_a_receiver_takes_its_event_type_from_the_senders_snapshot(tmp_path: Path) -> None:
    page = (DOCS / "howto/share-events.md").read_text("utf-8")
    Reader(tmp_path).do(SERVICES + page)
