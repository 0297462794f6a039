"""The model and the API of docs/howto/encrypted-fields.md answer as the page says."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.small_project import small_project

PAGE = (Path(__file__).parents[2] / "docs/howto/encrypted-fields.md").read_text(encoding="utf-8")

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
listed = customers(factory.get("/?ordering=tax_id,-name"))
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


def example(path):
    return re.search(rf"```python\n# {path}\n(.*?)```", PAGE, re.DOTALL)[1]


@pytest.mark.slow
def test_the_api_answers_as_the_table_says(tmp_path):
    apps = ["django.contrib.contenttypes", "django.contrib.auth", "crm"]
    with small_project(tmp_path, "sqlite", *apps) as project:
        for path in ("crm/models.py", "crm/api.py"):
            project.write(path, example(path))
        project.run("$ makemigrations crm", "$ migrate -v0", REQUESTS)
