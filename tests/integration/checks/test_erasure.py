"""The checks of the erasure event."""

import pytest
from django.apps import apps

from django_outbox.conf import settings_problems
from django_outbox.encryption.erasure.outbox.checks import check_subjects
from django_outbox.encryption.subjects import TopicSubject, topic_subjects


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


RABBITMQ = {"default": {"BACKEND": "django_outbox.publishers.rabbitmq.RabbitMQPublisher"}}
DATABASE = {"default": {"BACKEND": "django_outbox.publishers.database.DatabasePublisher"}}


def sending(*topics):
    return {"CELERY": {"APP": "shop.celery.app", "SEND_TO": {"ledger": list(topics)}}}


@pytest.mark.parametrize(
    ("options", "is_refused"),
    [
        ({}, False),
        ({"PUBLISHERS": RABBITMQ}, True),
        ({"PUBLISHERS": RABBITMQ, "ERASURE_TOPIC": "erased"}, False),
        (sending("reply.#"), False),
        (sending("invoice.#"), True),
        ({**sending("invoice.#"), "ERASURE_TOPIC": ""}, False),
        ({**sending("invoice.#"), "ERASURE_TOPIC": "erased"}, True),
        ({**sending("invoice.#", "erased"), "ERASURE_TOPIC": "erased"}, False),
    ],
)
def test_services_that_can_decrypt_an_event_must_hear_of_erasures(
    options, is_refused, outbox_settings, monkeypatch
):
    shared = TopicSubject("customer", "/uid", has_own_key=False)
    monkeypatch.setitem(topic_subjects, ("invoice.issued", 1), shared)
    outbox_settings(**{"PUBLISHERS": DATABASE, **options})
    assert [each.id for each in check_subjects()] == (["django_outbox.E152"] if is_refused else [])
