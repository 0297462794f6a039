"""django-cacheops and django-cachalot cache the project's tables, but never ours."""

import pytest

from tests.support.small_project import SETTINGS, small_project

pytestmark = pytest.mark.slow

PRINT_CACHED = """
from django.apps import apps
from django.db import connection
from django.test.utils import CaptureQueriesContext

for model in apps.get_models():
    with connection.schema_editor() as editor:
        editor.create_model(model)
    model._base_manager.count()
    with CaptureQueriesContext(connection) as queries:
        model._base_manager.count()
    if not queries:
        print(model._meta.label)
"""
MODELS = """
from django.db import models

class Product(models.Model):
    pass
"""


@pytest.mark.full_except("apps0")
@pytest.mark.parametrize("cache", ["cacheops", "cachalot"])
@pytest.mark.parametrize(
    "apps",
    [
        ["django_outbox"],
        ["django_outbox.encryption"],
        pytest.param(
            ["django_outbox", "django_outbox.encryption", "django_outbox.webhooks"],
            marks=pytest.mark.thorough,
        ),
    ],
)
def test_only_the_projects_tables_are_cached(cache, apps, tmp_path, redis_server):
    everything = {"ops": "all", "timeout": 3600}
    settings = {
        "INSTALLED_APPS": [cache, "django.contrib.contenttypes", "shop", *apps],
        "CACHEOPS_REDIS": redis_server.url,
        "CACHEOPS": {
            "*.*": everything,
            "django_outbox.delivery": everything,
            "contenttypes.*": None,
        },
        "CACHALOT_UNCACHABLE_APPS": ["contenttypes"],
    }
    with small_project(tmp_path, "sqlite") as project:
        project.write("settings.py", f"{SETTINGS}globals().update({settings})")
        project.write("shop/models.py", MODELS)
        assert project.run(PRINT_CACHED).split() == ["shop.Product"]
