"""Reversing migrations does not drop an endpoint or its settings without being asked to."""

import pytest
from django.core.management import call_command

from django_outbox.foundation.migrating.rollback import RollbackRefused

APP = "django_outbox_webhooks"


def migrate(*target):
    call_command("migrate", *target, verbosity=0, skip_checks=True)


def test_endpoints_and_their_headers_are_kept(endpoint):
    endpoint(headers={"X-Token": "made-up"})
    with pytest.raises(RollbackRefused, match=rf"={APP}\.endpoint\.secret_headers$"):
        migrate(APP, "0002")
    with pytest.raises(RollbackRefused, match=rf"={APP}\.endpoint$"):
        migrate("django_outbox", "0011")


@pytest.mark.thorough
@pytest.mark.parametrize("options", [{}, {"headers": {}}])
def test_an_endpoint_that_uses_nothing_new_does_not_stop_a_rollback(endpoint, options):
    created = endpoint(**options)
    try:
        migrate(APP, "0002")
    finally:
        migrate()
    created.refresh_from_db()
