"""Erasure together with stored dead letters, pauses and translations."""

from dataclasses import replace

import pika
import pytest
from django.conf import settings
from django.utils import translation
from django.utils.translation import trans_real

from django_outbox.brokers.celery.events.format import to_celery
from django_outbox.encryption import erase, export_subject
from django_outbox.encryption.erasure.outbox.messages import LeftoverDeadLetters
from django_outbox.encryption.jwe import is_erased_member, member_kid
from django_outbox.encryption.rotation import Task, reencrypt
from django_outbox.event_types.reading import read_message
from django_outbox.models import OutboxMessage, StoredDeadLetter
from django_outbox.operations.dead_letters.events import stored_events
from django_outbox.operations.pauses import pause, resume
from django_outbox.publishers import locmem
from django_outbox.relay.loop import Relay
from tests.integration.encryption.conftest import entry
from tests.integration.erasure.conftest import (
    OWN,
    SHARED,
    admit,
    patient,
    payload_of,
    received,
    run,
    subject,
)
from tests.support.databases import on_every_database
from tests.support.dead_letters import give_up, move, plant, wait_for

__all__ = ["plant"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clinic", "topics")]

LETTERS = "django_outbox.StoredDeadLetter"


def dead_letter(plant, person, topic):
    give_up(plant, received(admit(person, topic)))


def erased_in_the_table():
    events = stored_events(StoredDeadLetter.objects.order_by("id"), [])
    return [is_erased_member(each.message.payload["name"]["$jwe"]) for each in events]


@on_every_database
def test_stored_dead_letters_are_exported_erased_and_can_still_be_requeued(plant):
    ada, bob = patient(), patient("Bob")
    for person, topic in ((ada, SHARED), (ada, OWN), (bob, SHARED)):
        dead_letter(plant, person, topic)
    move(plant)
    exported = export_subject(subject(ada))["data"][LETTERS]
    assert [(each["topic"], each["payload"]) for each in exported] == [
        (SHARED, payload_of(ada)),
        (OWN, payload_of(ada)),
    ]
    assert erase(subject(ada), dry_run=True).erased[LETTERS] == 2
    assert erased_in_the_table() == [False, False, False]

    report = erase(subject(ada))

    assert report.erased[LETTERS] == 2
    assert LETTERS not in report.not_reached
    assert erased_in_the_table() == [True, False, False]
    run("outbox_dead_letters", "--requeue", "--all")
    wait_for(plant, plant.queue, 3)
    names = []
    for row in OutboxMessage.objects.order_by("id"):
        _, _, body = plant.broker.channel.basic_get(plant.queue, auto_ack=True)
        names.append(repr(read_message(replace(received(row), body=body.decode())).payload["name"]))
    assert names == ["<erased>", "<erased>", "'Bob'"]


def test_an_event_in_a_celery_task_is_erased_inside_its_envelope(plant):
    ada = patient()
    call = to_celery(received(admit(ada, SHARED)), "clinic.receive")
    properties = pika.BasicProperties(headers=call.headers, content_type="application/json")
    plant.send_to_queue(call.body.encode(), properties, plant.dead_letter_queue)
    plant.wait_for_dead(1)
    move(plant)
    assert erase(subject(ada)).erased[LETTERS] == 1
    assert erased_in_the_table() == [True]


def test_an_oversized_dead_letter_is_erased_too(plant, outbox_settings):
    ada = patient()
    call = to_celery(received(admit(ada, SHARED)), "clinic.receive")
    properties = pika.BasicProperties(headers=call.headers, content_type="application/json")
    plant.send_to_queue(call.body.encode() + b" " * 100_000, properties, plant.dead_letter_queue)
    plant.wait_for_dead(1)
    move(plant)
    outbox_settings(**{**settings.OUTBOX, "MAX_MESSAGE_BYTES": 2000})
    assert erase(subject(ada)).erased[LETTERS] == 1
    assert erased_in_the_table() == [True]


def test_a_dead_letter_that_arrives_after_the_erasure_is_erased_by_reencrypting(plant):
    ada, bob = patient(), patient("Bob")
    dead_letter(plant, ada, SHARED), dead_letter(plant, bob, SHARED)
    erase(subject(ada))
    move(plant)
    assert erased_in_the_table() == [False, False]
    result = reencrypt(LeftoverDeadLetters(), Task(limit=1))
    assert (result.changed, result.left) == (1, 0)
    assert erased_in_the_table() == [True, False]


def test_a_dead_letter_that_cannot_be_read_is_reported(plant):
    ada = patient()
    dead_letter(plant, ada, SHARED)
    move(plant)
    StoredDeadLetter.objects.update(queue="default:removed.dead")
    report = erase(subject(ada))
    assert LETTERS in report.not_reached
    assert LETTERS not in report.erased


@on_every_database
def test_parked_messages_are_reencrypted_and_erased_and_stay_parked(rings, outbox_settings):
    outbox_settings(
        PUBLISHERS={"default": {"BACKEND": "django_outbox.publishers.locmem.LocMemPublisher"}}
    )
    ada, bob = patient(), patient("Bob")
    admit(ada, SHARED), admit(bob, SHARED)
    pause(topic="patient.#", by="ada", reason="wrong wards")
    Relay().drain()
    erase(subject(ada))
    rings(default=f"{entry('b')} {entry('a', 'retired')}")
    run("outbox_reencrypt", "django_outbox")
    parked = OutboxMessage.objects.paused()
    assert [member_kid(each.payload["name"]["$jwe"]) for each in parked] == ["b", "b"]
    rings(default=f"{entry('b')} {entry('a', 'disabled')}")
    resume(topic="patient.#", by="ada")
    Relay().drain()
    names = [repr(read_message(each).payload["name"]) for each in locmem.outbox]
    assert names == ["<erased>", "'Bob'"]


def test_the_explanations_are_translated_and_their_names_are_not(monkeypatch):
    ada = patient()
    english = erase(subject(ada), dry_run=True).not_reached
    with translation.override("de"):
        monkeypatch.setattr(trans_real.translation("de"), "gettext", lambda text: f"de:{text}")
        german = erase(subject(ada), dry_run=True).not_reached
    assert list(german) == list(english)
    assert all(text.startswith("de:") for text in german.values())
