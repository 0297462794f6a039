"""Task results name the class of an exception, which every release must be able to import."""

from django.utils.module_loading import import_string

from django_outbox import tenants
from django_outbox.django_tasks.results import error_entry


def test_an_unknown_tenant_of_a_released_version_is_found():
    assert import_string("django_outbox.encryption.tenancy.UnknownTenant") is tenants.UnknownTenant


def test_an_unknown_tenant_is_stored_under_its_public_path():
    entry = error_entry("acme", tenants.UnknownTenant)
    assert entry["exception_class_path"] == "django_outbox.tenants.UnknownTenant"
