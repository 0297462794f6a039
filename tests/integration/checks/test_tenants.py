"""The checks of OUTBOX_TENANTS."""

import pytest
from django.apps import apps

from django_outbox.checks.tenants import check_hook, check_routing
from tests.support.tenants import HOOK, active


@pytest.mark.parametrize("path", [7, "no.such.Hook", "uuid.UUID", "django_outbox.tenants.Tenants"])
def test_a_setting_that_names_no_usable_hook_is_an_error(settings, ids, path):
    settings.OUTBOX_TENANTS = path
    assert "django_outbox.E050" in ids()


def test_django_tenants_without_the_setting_is_a_warning(settings, monkeypatch):
    assert list(check_hook()) == []
    monkeypatch.setattr(apps, "is_installed", lambda name: name == "django_tenants")
    assert [each.id for each in check_hook()] == ["django_outbox.E051"]
    settings.OUTBOX_TENANTS = HOOK
    assert list(check_hook()) == []


@pytest.mark.parametrize(
    ("stays", "expected"), [("django_outbox", ["django_outbox.W051"]), ("", [])]
)
def test_an_inbox_that_does_not_follow_the_tenant_is_a_warning(settings, stays, expected):
    class Router:
        def db_for_write(self, model, **hints):
            return None if model._meta.app_label == stays else active.get()

    settings.OUTBOX_TENANTS = HOOK
    settings.DATABASE_ROUTERS = [Router()]
    assert [each.id for each in check_routing(databases=["acme"])] == expected


def test_operator_tenants_that_are_not_a_list_are_a_warning(settings):
    settings.OUTBOX_OPERATOR_TENANTS = "acme"
    assert [each.id for each in check_hook()] == ["django_outbox.E052"]
