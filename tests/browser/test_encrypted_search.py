"""Support staff find a customer in the admin of the example project, which runs as a real server."""

from __future__ import annotations

from contextlib import ExitStack

import pytest
from playwright.sync_api import expect

from tests.acceptance.example import manage_well, serving
from tests.integration.encryption.conftest import entry
from tests.support.children import python_path
from tests.support.databases import EVERY_DATABASE
from tests.support.small_project import own_database

PREPARE = """
from django.contrib.auth.models import User
from django.core.management import call_command
from example_project.billing.models import Customer

call_command("migrate", verbosity=0)
User.objects.create_superuser("root", password="only-for-this-test")
Customer.objects.create(name="José Müller", email="jose@example.com", tax_id="123-45-6789")
Customer.objects.create(name="Ada Lovelace", email="ada@example.com", tax_id="678-91-0000")
"""
#: The example expects mysqlclient, which has to be compiled.
SETTINGS = """
import pymysql

pymysql.install_as_MySQLdb()
from example_project.settings import *
"""


def find_customers(page, variables):
    with serving(variables) as address:
        page.goto(f"{address}/admin/billing/customer/")
        if "/login/" in page.url:
            page.get_by_label("Username").fill("root")
            page.get_by_label("Password").fill("only-for-this-test")
            page.get_by_role("button", name="Log in").click()
        expect(page.locator("#searchbar_helptext")).to_contain_text("the last 4 digits")
        for text, name in (
            ("mull", "José Müller"),
            ("LOVEL", "Ada Lovelace"),
            ("6789", "José Müller"),
            ("678910000", "Ada Lovelace"),
        ):
            page.locator("#searchbar").fill(text)
            page.locator("#searchbar").press("Enter")
            page.wait_for_url(f"**/?q={text}")
            expect(page.locator("#result_list .field-name")).to_have_text([name])


@pytest.mark.full
@pytest.mark.parametrize("vendor", EVERY_DATABASE)
def test_a_customer_is_found_by_parts_before_and_after_a_key_rotation(
    vendor, chromium, tmp_path, django_db_blocker
):
    with ExitStack() as stack:
        url = f"sqlite:///{tmp_path / 'db.sqlite3'}"
        if vendor != "sqlite":
            stack.enter_context(django_db_blocker.unblock())
            url = stack.enter_context(own_database(vendor))
        page = stack.enter_context(chromium.new_context()).new_page()

        (tmp_path / "with_pymysql.py").write_text(SETTINGS)

        def with_keys(default, index):
            return {
                "DJANGO_SETTINGS_MODULE": "with_pymysql",
                "PYTHONPATH": python_path(tmp_path),
                "DATABASE_URL": url,
                "OUTBOX_KEYRING": default,
                "OUTBOX_INDEX_KEYRING": index,
            }

        old = with_keys(entry("a"), entry("i1"))
        manage_well("shell", "-c", PREPARE, **old)
        find_customers(page, old)

        both = with_keys(
            f"{entry('b')} {entry('a', 'retired')}", f"{entry('i2')} {entry('i1', 'retired')}"
        )
        manage_well("outbox_reencrypt", "--index", **both)
        find_customers(page, with_keys(entry("b"), entry("i2")))
