"""The checks warn of what the rollback of an idempotent view does not cover."""

import pytest
from django.core import checks

from django_outbox.consumers import idempotent_request
from tests.support import idempotent_apis, idempotent_views
from tests.support.guarded_views import serve

pytestmark = [pytest.mark.slow, pytest.mark.urls("tests.support.guarded_views")]


def warnings(check_id):
    found = checks.run_checks(tags=["django_outbox"], include_deployment_checks=True)
    return [each.msg for each in found if each.id == check_id]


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
