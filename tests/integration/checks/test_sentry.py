"""A project that uses Sentry is told to install our app."""

from django_outbox.checks.sentry import check_app
from django_outbox.consumers import consumer
from django_outbox.contrib import sentry as outbox_sentry
from tests.support.celery_shop import shop
from tests.support.sentry import initialised

__all__ = ["shop"]


def test_a_check_reports_sentry_without_our_app(shop):
    consumer("order.*", name="ledger")(lambda message: None)
    assert list(check_app()) == []
    with initialised():
        assert list(check_app()) == []
        outbox_sentry.uninstall()
        assert [each.id for each in check_app()] == ["django_outbox.W240"]
