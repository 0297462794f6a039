"""E-mail and incoming webhooks work in every layout of tenants."""

import pytest

from tests.support import tenant_layouts as layouts
from tests.support.tenant_layouts import databases, schemas

__all__ = ["databases", "schemas"]

pytestmark = pytest.mark.thorough

SETTINGS = """
EMAIL_BACKEND = "django_outbox.mail.EmailBackend"
OUTBOX = {"MAIL": {"BACKEND": "django.core.mail.backends.locmem.EmailBackend"}}
OUTBOX_WEBHOOKS = {
    "INCOMING": {"github": {"VERIFIER": "django_outbox.webhooks.incoming.GitHub", "SECRETS": ["s"]}}
}
"""
SCENARIO = "from tests.integration.tenants import documents; documents.webhook_causes_mail()"
APP = "django_outbox.webhooks"


@pytest.mark.parametrize(
    "outbox_in", ["SHARED_APPS", pytest.param("TENANT_APPS", marks=pytest.mark.deep)]
)
def test_a_schema_for_each_tenant(schemas, outbox_in):
    settings = layouts.EXAMPLES["settings.py, with django-tenants"] + SETTINGS
    settings += f"SHARED_APPS.remove('django_outbox'); INSTALLED_APPS.append('{APP}')\n"
    settings += f"{outbox_in} += ['django_outbox', '{APP}']\n"
    layouts.write_shop(schemas, settings)
    steps = (
        "$ makemigrations customers shop",
        "$ migrate_schemas",
        *layouts.scenarios("create_schemas"),
    )
    schemas.run(*steps, SCENARIO)


@pytest.mark.full
def test_a_database_for_each_tenant(databases):
    settings = layouts.DATABASES + layouts.EXAMPLES["settings.py, with a database for each tenant"]
    layouts.write_shop(databases, f"{settings}{SETTINGS}INSTALLED_APPS.append('{APP}')")
    databases.run(*layouts.MIGRATE, "$ migrate --database acme", SCENARIO)
