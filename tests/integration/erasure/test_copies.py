"""An erasure overwrites the person's values in tasks, incoming webhooks, responses and outcomes."""

import json

import pytest
from django.db import transaction
from django.http import JsonResponse
from django.test import RequestFactory

from django_outbox.consumers import idempotent_request, once_outside
from django_outbox.encryption import Erased, erase
from django_outbox.encryption.erasure import subject_erasing
from django_outbox.encryption.erasure.outbox import copies
from django_outbox.encryption.jwe import is_erased_member
from django_outbox.models import Delivery, OutboxMessage, TaskRun
from django_outbox.webhooks.incoming.testing import post_webhook
from tests.integration.django_tasks import tasks
from tests.integration.django_tasks.conftest import project
from tests.integration.encryption.conftest import entry
from tests.integration.erasure.conftest import patient, run, subject
from tests.integration.erasure.models import Patient
from tests.integration.incoming_webhooks.conftest import client, configure, handled
from tests.support import journeys
from tests.support.celery_shop import shop
from tests.support.databases import on_every_database
from tests.support.durable_shop import durable, outcomes
from tests.support.messages import received

__all__ = ["client", "configure", "durable", "handled", "project", "shop"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clinic")]

ADA, BOB = "ada@example.com", "bob@example.com"


def erased(field):
    payloads = OutboxMessage.objects.order_by("pk").values_list("payload", flat=True)
    return [is_erased_member(each[field]["$jwe"]) for each in payloads]


def answer(key, content):
    """Send a request to a view that answers with this content."""
    request = RequestFactory().post("/", b"", "text/plain", headers={"Idempotency-Key": key})
    return idempotent_request()(lambda request: JsonResponse(content, status=201))(request)


@on_every_database
def test_finished_calls_are_erased_and_dead_ones_are_named(durable):
    @durable.task("shop.greet")
    def greet(address, fails=False):
        assert not fails

    ada = patient()
    greet.delay(ADA)
    greet.apply_async([ADA], compression="gzip")
    greet.delay(BOB)
    greet.delay(ADA, fails=True)
    durable.work()
    greet.delay(ADA)
    label = "copies in django_outbox.OutboxMessage"
    assert erase(subject(ada), dry_run=True).erased[label] == 2
    assert erased("call") == [False] * 5

    report = erase(subject(ada))

    assert erased("call") == [True, True, False, False, False]
    assert str(Delivery.objects.dead().get().message_id) in report.not_reached[copies.UNFINISHED]
    durable.work()
    assert [status for status, _ in outcomes()] == ["done", "done", "done", "dead", "done"]


def test_a_replay_does_not_run_an_erased_call(durable):
    greeted = []
    greet = durable.task("shop.greet")(lambda address: greeted.append(address))
    greet.delay(ADA)
    durable.work()
    erase(subject(patient()))
    message_id = str(OutboxMessage.objects.get().message_id)
    run("outbox_replay", "--id", message_id, "--consumer", "celery-tasks", "--force")
    durable.work()
    durable.later()
    assert greeted == [ADA]
    assert outcomes() == [("dead", "erased")]


def test_a_django_task_loses_its_arguments_and_result(project, rings):
    with transaction.atomic():
        own, other = tasks.book.enqueue(ADA), tasks.book.enqueue(BOB)
    journeys.relay_all()
    erase(subject(patient()))
    rings(default=f"{entry('b')} {entry('a', 'retired')}")
    run("outbox_reencrypt", "django_outbox")
    results = TaskRun.objects.order_by("pk").values_list("return_value", flat=True)
    assert [is_erased_member(each["$jwe"]) for each in results] == [True, False]
    assert tasks.book.get_result(other.id).args == [BOB]
    with pytest.raises(Exception, match=own.id) as raised:
        tasks.book.get_result(own.id)
    assert raised.typename.endswith("DoesNotExist")


def test_an_incoming_webhook_is_erased_and_stays_a_duplicate(client, handled):
    def post(address):
        return post_webhook(client, "/stripe/", "paid", {"email": address}, event_id=address[:3])

    post(ADA)
    post(BOB)
    run("outbox_relay", "--once")
    run("outbox_consume", "--once")
    erase(subject(patient()))
    assert erased("content") == [True, False]
    assert post(ADA).content == b"duplicate"


@on_every_database
def test_only_responses_that_are_known_to_be_the_persons_are_erased():
    ada = patient("Adá", email=ADA)
    own = [{"to": f"Ada <{ADA.upper()}>"}, {"id": str(ada.uid), "name": "Adá"}]
    others = [{"name": "Adá"}, {"id": str(ada.uid)}, {"to": f"n{ADA}"}, {"to": f"{ADA}.au"}]
    for key, content in enumerate([*own, *others]):
        answer(f"key-{key}", content)
    erase(subject(ada))
    retries = [answer(f"key-{key}", {}) for key in range(6)]
    assert [each.status_code for each in retries] == [410, 410, 201, 201, 201, 201]
    assert [json.loads(each.content) for each in retries[2:]] == others


@on_every_database
def test_an_outcome_keeps_its_other_values():
    message = received()
    once_outside(message, lambda key: {"charge": "ch_1", "payer": [{"to": ADA, "name": "Ada"}]})
    erase(subject(patient()))
    outcome = once_outside(message, pytest.fail)
    assert outcome["charge"] == "ch_1"
    assert [isinstance(each, Erased) for each in outcome["payer"][0].values()] == [True, True]


def test_copies_are_found_although_a_receiver_deletes_the_person(connect):
    connect(subject_erasing)(lambda **kwargs: Patient.objects.all().delete())
    answer("key", {"to": ADA})
    erase(subject(patient()))
    assert answer("key", {}).status_code == 410


def test_the_report_says_if_older_rows_were_not_searched(monkeypatch):
    monkeypatch.setattr(copies, "MAX_ROWS", 1)
    answer("old", {"to": ADA})
    answer("new", {"to": ADA})
    assert "older rows of django_outbox.StoredResponse" in erase(subject(patient())).not_reached
    assert [answer(key, {}).status_code for key in ("old", "new")] == [201, 410]
