"""The pages about enqueueing and event types, followed in a new project."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.pages import CELERY_APP, DOCS, Reader

pytestmark = [pytest.mark.thorough, pytest.mark.timeout(600)]

PROJECT = """
```console
$ python -m django startproject shop .
$ python manage.py startapp billing
$ python manage.py startapp ledger
```
```{code-block} python
:caption: shop/settings.py (at the end)

INSTALLED_APPS += ["django_outbox", "billing", "ledger"]
```
```console
$ python manage.py migrate
```
"""
CELERY = f"""
```{{code-block}} python
:caption: shop/celery.py

{CELERY_APP}```
```{{code-block}} python
:caption: shop/settings.py (at the end)

OUTBOX = {{"CELERY": {{"APP": "shop.celery:app"}}}}
```
"""


@pytest.mark.parametrize(
    "page", ["events.md", "howto/event-types.md", "howto/cancel-and-debounce.md"]
)
def test_the_examples_work_as_they_are_written(page: str, tmp_path: Path) -> None:
    reader = Reader(tmp_path, {"DJANGO_SETTINGS_MODULE": "shop.settings"})
    reader.do(PROJECT + CELERY if page == "howto/event-types.md" else PROJECT)
    done = reader.do((DOCS / page).read_text(encoding="utf-8"))
    assert [block.language for block in done].count("pycon") >= 2
