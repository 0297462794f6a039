"""Webhooks in real projects with a schema or a database for each tenant."""

import pytest

from tests.support.small_project import SETTINGS
from tests.support.tenant_layouts import DATABASES, EXAMPLES, databases, schemas
from tests.support.webhooks import LOOPBACK, OUTBOX

__all__ = ["databases", "schemas"]

pytestmark = pytest.mark.thorough
WEBHOOKS = f"OUTBOX, OUTBOX_WEBHOOKS = {OUTBOX!r}, {LOOPBACK!r}\n"
RUN = "from tests.integration.outgoing_webhooks import in_tenants; in_tenants.run()"
CREATE = """
from customers.models import Client
for name in ("acme", "beta"):
    Client(schema_name=name).save(verbosity=0)
"""


@pytest.mark.full
@pytest.mark.parametrize(
    "apps", ["SHARED_APPS", pytest.param("TENANT_APPS", marks=pytest.mark.deep)]
)
def test_a_schema_for_each_tenant(schemas, apps):
    placed = f"""
SHARED_APPS.remove("django_outbox")
{apps} += ["django_outbox", "django_outbox.webhooks"]
INSTALLED_APPS = SHARED_APPS + TENANT_APPS
"""
    settings = EXAMPLES["settings.py, with django-tenants"] + placed + WEBHOOKS
    schemas.write("settings.py", SETTINGS + settings)
    schemas.write("shop/models.py", "")
    # A tenant's own outbox and endpoints are dropped with its schema.
    again = ["in_tenants.delete_and_create_again(Client)"] * (apps == "SHARED_APPS")
    schemas.run("$ makemigrations customers", "$ migrate_schemas", "\n".join([CREATE, RUN, *again]))


@pytest.mark.full
def test_a_database_for_each_tenant(databases):
    settings = DATABASES + EXAMPLES["settings.py, with a database for each tenant"] + WEBHOOKS
    databases.write(
        "settings.py", SETTINGS + settings + 'INSTALLED_APPS += ["django_outbox.webhooks"]'
    )
    databases.write("shop/models.py", "")
    databases.run(*(f"$ migrate --database {each}" for each in ("default", "acme", "beta")), RUN)
