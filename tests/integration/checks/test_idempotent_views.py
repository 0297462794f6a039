"""The checks warn of what the rollback of an idempotent view takes with it, or does not cover."""

import pytest
from django.contrib.auth.signals import user_login_failed
from django.core import checks

from django_outbox.consumers import idempotent_request
from tests.support import guarded_views, idempotent_apis, idempotent_views
from tests.support.guarded_views import DATABASE_CACHE, serve

pytestmark = [pytest.mark.slow, pytest.mark.urls("tests.support.guarded_views")]


def warnings(check_id):
    found = checks.run_checks(tags=["django_outbox"], include_deployment_checks=True)
    return [each.msg for each in found if each.id == check_id]


def test_a_check_names_the_plain_views_that_may_count_in_the_database_cache(settings):
    assert warnings("django_outbox.W380") == []
    settings.CACHES = DATABASE_CACHE
    [message] = warnings("django_outbox.W380")
    assert message.endswith(": tests.support.guarded_views.delegating.")
    serve(settings, idempotent_views.OnTheMethod.as_view(), idempotent_views.order)
    [message] = warnings("django_outbox.W380")
    assert message.endswith(": tests.support.idempotent_views.OnTheMethod.")


def test_a_check_warns_if_failed_logins_are_counted_by_a_signal(settings):
    def count(**kwargs):
        pass

    user_login_failed.connect(count)
    try:
        serve(settings, idempotent_views.order)
        assert warnings("django_outbox.W380") == []
        serve(settings, guarded_views.api.urls)
        assert len(warnings("django_outbox.W380")) == 1
    finally:
        user_login_failed.disconnect(count)


def test_a_check_warns_if_responses_are_rendered_after_the_commit(settings):
    serve(settings, idempotent_apis.Enveloped.as_view(), idempotent_apis.Post.as_view())
    [message] = warnings("django_outbox.W381")
    assert message.endswith(": tests.support.idempotent_apis.Enveloped.")
    serve(settings, idempotent_request(idempotent_views.template))
    assert warnings("django_outbox.W381") == []
    settings.MIDDLEWARE = ["tests.support.guarded_views.AddsTheBase"]
    assert len(warnings("django_outbox.W381")) == 1
    serve(settings, idempotent_request(required=True)(idempotent_views.template))
    assert warnings("django_outbox.W381") == []
