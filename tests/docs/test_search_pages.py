"""The page on searching by parts, and its steps for adding and removing an index, work as written."""

from __future__ import annotations

import re

import pytest

from tests.integration.encryption.conftest import entry
from tests.support.databases import EVERY_DATABASE
from tests.support.pages import DOCS
from tests.support.small_project import SETTINGS, small_project

PAGE = (DOCS / "howto/search-by-parts.md").read_text("utf-8")
REINDEX = "$ " + re.search(r"\$ python manage.py (.*)", PAGE)[1]
CHECK = "$ check --database default --fail-level WARNING"


def example(title):
    return re.search(rf"```python\n# {title}\n(.*?)```", PAGE, re.DOTALL)[1]


REQUESTS = """
from django.contrib import admin
from django.test import RequestFactory
from crm.admin import Customer, CustomerAdmin
from crm.api import CustomerList
from crm.parts import area_code

for text in ("mull", "6789", "123456789"):
    request = RequestFactory().get("/", {"search": text})
    assert [row["name"] for row in CustomerList.as_view()(request).data] == ["José Müller"]
    rows, _ = CustomerAdmin(Customer, admin.site).get_search_results(request, Customer.objects.all(), text)
    assert rows.get().name == "José Müller"
assert CustomerAdmin(Customer, admin.site).get_autocomplete_label(rows.get()) == "José Müller, Bonn"
assert area_code("0301234") == "30"
"""


@pytest.mark.slow
def test_the_examples_find_the_customer(tmp_path):
    apps = ["django.contrib.admin", "django.contrib.contenttypes", "django.contrib.auth", "crm"]
    with small_project(tmp_path, "sqlite", *apps) as project:
        for path in ("crm/models.py", "crm/admin.py", "crm/api.py", "crm/parts.py"):
            project.write(path, example(path))
        project.run(
            "$ makemigrations crm --skip-checks",
            "$ migrate --skip-checks",
            example("In your code"),
            REQUESTS,
        )


ERASURE = f"""
OUTBOX_ENCRYPTION["KEYRINGS"]["subjects"] = "{entry("s1")}"
OUTBOX_ENCRYPTION["ERASURE_JOURNAL"] = "erasures"
STORAGES = {{"erasures": {{"BACKEND": "django.core.files.storage.FileSystemStorage"}}}}
"""
#: ``create()`` stores a customer. ``expect()`` also verifies that the first index still works.
HELPERS = """
import re
from django.db import IntegrityError, connection
from django_outbox.encryption import erase, search_encrypted, stored_values
from crm.models import Customer

def create(city, tax_id):
    Customer.objects.create(city=city, name=city, tax_id=tax_id)

def is_refused(tax_id):
    try:
        create("duplicate", tax_id)
    except IntegrityError:
        return True

def expect(*cities, **lookups):
    assert Customer.objects.get(tax_id="1116789").city == "a"
    assert is_refused("1 1 1 6789")
    found = sorted(Customer.objects.filter(**lookups).values_list("city", flat=True))
    assert found == list(cities), found

def stored():
    with stored_values():
        return [each.raw for each in Customer.objects.order_by("city").values_list("tax_id", flat=True)]
"""
RELEASED_FORM = r"""
for each in stored():
    assert re.fullmatch(r"i:[0-9a-f]{32}\|ob1\.[gs]\.\w+\.[\w-]+|ob1\.x", each), each
"""


@pytest.mark.full_except("False")
@pytest.mark.thorough
@pytest.mark.parametrize(
    ("vendor", "has_subject"), [*((each, False) for each in EVERY_DATABASE), ("postgresql", True)]
)
def test_an_index_is_added_changed_and_removed(vendor, has_subject, tmp_path, django_db_blocker):
    new = example("crm/models.py")
    if has_subject:
        new = new.replace("max_length=11", 'max_length=11, subject=("customer", "city")')
    old = new.partition("    tax_id_last4")[0]
    with django_db_blocker.unblock(), small_project(tmp_path, vendor, "crm") as project:
        project.write("settings.py", SETTINGS + ERASURE)
        quickly = "from django_outbox.encryption.indexing import state; state.REMEMBERED_FOR = 0"

        def run(models, *steps):
            project.write("crm/models.py", models)
            return project.run(quickly, *(it if it[0] == "$" else HELPERS + it for it in steps))

        run(old, "$ makemigrations crm", "$ migrate", "create('a', '111-6789')", RELEASED_FORM)

        # Old and new processes run side by side.
        run(new, "$ makemigrations", "$ migrate", "create('b', '222-6789')")
        run(old, "create('c', '333-6789'); expect('b', tax_id='2226789')")
        all_three = "expect('a', 'b', 'c', tax_id__last4='6789')"
        told = run(new, all_three, "$ outbox_keys status", REINDEX, CHECK, all_three)
        assert "not indexed" not in told
        assert "0 re-encrypted, 0 left" in told

        changed = new.replace('part="last:4"', 'part="last:5", unique=True')
        by_five = "expect('b', tax_id__last4='26789')"
        steps = [by_five, REINDEX, CHECK, by_five, "assert is_refused('999-26789')"]
        if has_subject:
            steps.append(
                "erase('customer:c'); expect(tax_id__last4='36789')\n"
                "assert stored()[2] == 'ob1.x' and Customer.objects.get(city='c').tax_id_last4 is None\n"
                "assert len(search_encrypted(Customer.objects.all(), ['tax_id'], '6789')) == 2"
            )
        run(changed, "$ makemigrations", "$ migrate", *steps)

        by_whole = "expect('b', tax_id='2226789')"
        told = run(old, "$ makemigrations", by_whole, "$ migrate", REINDEX, CHECK, RELEASED_FORM)
        assert "W032" in told
