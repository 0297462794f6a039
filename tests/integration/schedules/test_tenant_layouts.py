"""Schedules in real projects with a schema or a database for each tenant."""

import pytest

from tests.support.tenant_layouts import (
    DATABASES,
    EXAMPLES,
    MIGRATE,
    databases,
    scenarios,
    schemas,
    write_shop,
)

__all__ = ["databases", "schemas"]

pytestmark = pytest.mark.thorough
SCHEDULES = """
from django_outbox import Event
from django_outbox.schedules import schedule
from shop.jobs import note

schedule("notes", task=note, args=["yearly"], cron="0 0 1 1 *")
schedule("once", event=Event("year.ended", {}), cron="0 0 1 1 *", per_tenant=False)
"""
SCENARIO = "from tests.integration.schedules import in_tenants; in_tenants.occurrences()"


@pytest.mark.full
@pytest.mark.parametrize("has_own_outbox", [False, True])
def test_a_schema_for_each_tenant(schemas, has_own_outbox):
    own = "TENANT_APPS.append('django_outbox')\n" if has_own_outbox else ""
    write_shop(schemas, EXAMPLES["settings.py, with django-tenants"] + own)
    schemas.write("shop/outbox_schedules.py", SCHEDULES)
    migrate = ("$ makemigrations customers shop", "$ migrate_schemas")
    schemas.run(*migrate, *scenarios("create_schemas"), SCENARIO)


def test_a_database_for_each_tenant(databases):
    write_shop(databases, DATABASES + EXAMPLES["settings.py, with a database for each tenant"])
    databases.write("shop/outbox_schedules.py", SCHEDULES)
    databases.run(*MIGRATE, "$ migrate --database acme", SCENARIO)
