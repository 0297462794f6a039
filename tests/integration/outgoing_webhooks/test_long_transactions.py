"""An endpoint function in an open transaction holds up neither the fan-out nor the senders."""

from django.db import transaction

from django_outbox import webhooks
from django_outbox.models import Delivery, Destination
from django_outbox.webhooks.models import Attempt, Endpoint
from tests.support.databases import on_postgresql_and_mysql
from tests.support.threads import Worker
from tests.support.webhooks import place, send


def change_in_every_way(endpoint, message_id):
    webhooks.send_test_event(endpoint)
    assert webhooks.resend_event(endpoint, message_id)
    webhooks.update_endpoint(endpoint, url=endpoint.url + "?new")
    webhooks.rotate_secret(endpoint)
    webhooks.pause_endpoint(endpoint)


@on_postgresql_and_mysql
def test_events_are_sent_while_endpoints_are_being_changed(endpoint, receiver):
    changed, deleted, _ = endpoint("/changed"), endpoint("/deleted"), endpoint("/other")
    first = place()
    assert send() == 3
    receiver.answers["/changed"] = lambda request, out: 500
    place()

    with transaction.atomic():
        change_in_every_way(changed, first)
        webhooks.delete_endpoint(deleted)
        assert Worker(send).result() == 3

    assert not Destination.objects.filter(pk=deleted.pk).exists()
    assert not Delivery.objects.filter(destination_id=deleted.pk).exists()
    assert not Attempt.objects.filter(endpoint_id=deleted.pk).exists()
    del receiver.answers["/changed"]
    webhooks.resume_endpoint(changed)
    # The test event, the one that was to be sent again, and the one that failed at the old URL.
    assert send() == 3


def test_a_sender_finishes_a_deletion_whose_process_ended_after_the_commit(endpoint):
    deleted, kept = endpoint(), endpoint()
    place()
    assert send() == 2
    Endpoint.objects.filter(pk=deleted.pk).delete()

    assert send() == 0

    assert Destination.objects.get().pk == Delivery.objects.get().destination_id == kept.pk
    assert Attempt.objects.get().endpoint_id == kept.pk
