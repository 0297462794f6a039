"""The model and the API of docs/encryption.md answer as the page says."""

from __future__ import annotations

import re

import pytest

from tests.docs.encrypted_fields_page import PAGE, example
from tests.support.pages import Reader, opening, section, set_up_keys
from tests.support.small_project import SETTINGS, small_project

API = """
from rest_framework import filters, serializers, viewsets

from crm.models import Customer


class CustomerSerializer(serializers.ModelSerializer):
    class Meta:
        model = Customer
        fields = ["id", "name", "tax_id", "notes"]


class CustomerViewSet(viewsets.ModelViewSet):
    queryset = Customer.objects.order_by("pk")
    serializer_class = CustomerSerializer
    filter_backends = [filters.OrderingFilter]
"""
REQUESTS = """
import sys
assert "rest_framework.serializers" not in sys.modules  # The app does not import it at start-up.

from django.db import connection
from django.conf import settings
from django.test import override_settings
from rest_framework.test import APIRequestFactory
from crm.api import CustomerViewSet

factory = APIRequestFactory()
customers = CustomerViewSet.as_view({"get": "list", "post": "create"})
customer = CustomerViewSet.as_view({"get": "retrieve", "put": "update"})

for name, tax_id in (("Ada", "12"), ("Bo", "34")):
    assert customers(factory.post("/", {"name": name, "tax_id": tax_id})).status_code == 201
taken = customers(factory.post("/", {"name": "Cy", "tax_id": "1-2"}))
assert (taken.status_code, taken.data["tax_id"][0].code) == (400, "unique")
assert customers(factory.get("/?ordering=tax_id,-name")).status_code == 400
listed = customers(factory.get("/?ordering=-name"))
assert [row["name"] for row in listed.data] == ["Bo", "Ada"]

with connection.cursor() as cursor:
    cursor.execute("UPDATE crm_customer SET notes = 'ob1.g.lost.AAAA'")
with override_settings(OUTBOX_ENCRYPTION={**settings.OUTBOX_ENCRYPTION, "ON_ERROR": "sentinel"}):
    shown = customer(factory.get("/"), pk=1).data
    assert shown["notes"] == "••••••"
    refused = customer(factory.put("/", shown, format="json"), pk=1)
    assert (refused.status_code, refused.data["notes"][0].code) == (400, "masked")
    del shown["notes"]
    kept = customer(factory.put("/", shown, format="json"), pk=1)
    assert (kept.status_code, kept.data["notes"]) == (200, "••••••")
"""


@pytest.mark.slow
def test_the_api_answers_as_the_page_says(tmp_path, no_forks):
    apps = ["django.contrib.contenttypes", "django.contrib.auth", "crm"]
    with small_project(tmp_path, "sqlite", *apps) as project:
        project.write("crm/models.py", example("crm/models.py"))
        project.write("crm/api.py", API)
        project.run("$ makemigrations crm", "$ migrate -v0", REQUESTS)


@pytest.mark.slow
def test_a_field_is_searched_and_its_key_is_rotated(tmp_path):
    with small_project(tmp_path, "sqlite", "crm") as project:
        bare = f"{SETTINGS}INSTALLED_APPS = ['crm']\n"
        project.write("settings.py", bare + set_up_keys())
        project.write("crm/models.py", example("crm/models.py"))
        project.write(
            "manage.py", "import django.core.management as m\nm.execute_from_command_line()"
        )
        del project.env["PATH"]
        reader = Reader(tmp_path, project.env)
        generating = section("start.md", "Set up the keys").partition(set_up_keys())[2]
        reader.do(generating + opening("encryption.md"))
        usage = re.search(r"```python\n(Customer.objects.create.*?)```", PAGE, re.DOTALL)[1]
        project.run(f"from crm.models import *\n{usage}")

        reader.do(section("encryption.md", "Rotate keys"))
        _, project.env["OUTBOX_KEYRING"] = project.env["OUTBOX_KEYRING"].split(",")
        assert project.env["OUTBOX_KEYRING"].startswith("2027a:primary:")
        show = "from crm.models import *; print(Customer.objects.get(tax_id='123456789').tax_id)"
        assert "123-45-6789" in project.run(show)
