"""The examples of the page about testing, run in a project of their own."""

from __future__ import annotations

import pytest

from tests.support.pages import Reader, section

SETTINGS = """
SECRET_KEY = "x"
INSTALLED_APPS = ["django_outbox", "django_outbox.encryption", "ledger"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "real.sqlite3"}}
"""


@pytest.mark.thorough
def test_the_example_tests_pass_with_the_keys_of_the_page(tmp_path):
    (tmp_path / "manage.py").touch()  # by which pytest-django finds the project
    (tmp_path / "ledger").mkdir()
    (tmp_path / "ledger/__init__.py").touch()
    (tmp_path / "ledger/settings.py").write_text(SETTINGS)
    headings = (
        "Test settings with keys",
        "Test a consumer of another team's event",
        "Test delayed work",
    )
    text = "\n".join(section("howto/test-your-code.md", heading) for heading in headings)
    blocks = Reader(tmp_path).do(text)
    assert blocks[-1].text.startswith("$ pytest")
    assert not (tmp_path / "real.sqlite3").exists()
