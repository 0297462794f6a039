"""The checks of the erasure event."""

from django.apps import apps

from django_outbox.conf import settings_problems
from django_outbox.encryption.erasure.outbox.checks import check_subjects


def test_the_erasure_event_needs_a_route(outbox_settings):
    outbox_settings(ERASURE_TOPIC="privacy.erased", ROUTES=[("order.#", {})])
    assert [each.id for each in check_subjects()] == ["django_outbox.E151"]


def test_the_erasure_event_needs_the_encryption_app(outbox_settings, monkeypatch):
    outbox_settings(ERASURE_TOPIC="privacy.erased")
    assert list(check_subjects()) == []
    monkeypatch.delitem(apps.app_configs, "django_outbox_encryption")
    assert [each.id for each in check_subjects()] == ["django_outbox.E150"]


def test_the_event_of_begin_anew_needs_a_route_and_a_topic_of_its_own(outbox_settings):
    outbox_settings(ERASURE_TOPIC="erased", BEGIN_ANEW_TOPIC="back", ROUTES=[("erased", {})])
    assert [each.id for each in check_subjects()] == ["django_outbox.E151"]
    outbox_settings(ERASURE_TOPIC="erased", BEGIN_ANEW_TOPIC="erased")
    assert "BEGIN_ANEW_TOPIC" in str(settings_problems())
