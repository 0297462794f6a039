"""The helpers for tests never open a project's real database. Each test runs pytest in a small project."""

from __future__ import annotations

import os
import subprocess
import sys
from xml.etree import ElementTree as ET

import pytest

SETTINGS = """
SECRET_KEY = "x"
INSTALLED_APPS = ["django_outbox"]
DATABASES = {{
    alias: {{"ENGINE": "django.db.backends.sqlite3", "NAME": f"real-{{alias}}.sqlite3"}}
    for alias in ("default", "events")
}}
OUTBOX = {{"DATABASE": {alias!r}}}
"""
DECLARED = """
import pytest
from django.db import transaction
from django_outbox import enqueue
from django_outbox.databases import outbox_alias

def test_alone(outbox):
    with transaction.atomic(using=outbox_alias()):
        enqueue("order.placed", {})
    assert len(outbox.drain()) == 1
"""
MARKED = """
@pytest.mark.django_db(transaction=True)
def test_marked(outbox):
    assert transaction.get_autocommit(outbox_alias())
    assert outbox.drain() == []
"""
UNDECLARED = """
import unittest
from django.test import SimpleTestCase, TestCase
from django_outbox.testing import OutboxTestMixin

def test_late(request):
    request.getfixturevalue("outbox").drain()

class Drains(OutboxTestMixin):
    __test__ = False

    def test_drain(self):
        self.outbox.drain()

class Plain(Drains, unittest.TestCase):
    __test__ = True

class Simple(Drains, SimpleTestCase):
    __test__ = True

class SimpleWithDatabases(Drains, SimpleTestCase):
    __test__ = True
    databases = "__all__"

class WithoutTheAlias(Drains, TestCase):
    __test__ = True
    databases = set()
"""


def failures_of(folder, tests, alias):
    """Run the tests; return the failure of each, which is empty if the test passed."""
    (folder / "shop_settings.py").write_text(SETTINGS.format(alias=alias))
    (folder / "test_shop.py").write_text(tests)
    command = [sys.executable, "-m", "pytest", "--junit-xml=report.xml", "test_shop.py"]
    env = {**os.environ, "DJANGO_SETTINGS_MODULE": "shop_settings"}
    subprocess.run(command, cwd=folder, env=env, capture_output=True, check=False, timeout=120)
    cases = ET.parse(folder / "report.xml").iter("testcase")
    return ["".join(each.get("message", "") for each in case) for case in cases]


@pytest.mark.parametrize(
    ("alias", "tests"), [("default", DECLARED), ("events", DECLARED + MARKED)], ids=["one", "two"]
)
@pytest.mark.thorough
def test_the_fixture_alone_gets_a_test_database(tmp_path, alias, tests):
    assert set(failures_of(tmp_path, tests, alias)) == {""}
    assert not list(tmp_path.glob("real-*"))


@pytest.mark.thorough
def test_a_test_without_a_test_database_is_refused(tmp_path):
    failures = failures_of(tmp_path, UNDECLARED, "default")
    assert len(failures) == 5
    assert all("'default'" in failure for failure in failures), failures
    assert not any(path.stat().st_size for path in tmp_path.glob("real-*"))
