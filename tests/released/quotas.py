"""As promise.py, for what 0.5.0 added: quotas, outages of requests, and a column that holds both forms."""

import os
import sys
import time

sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))
os.environ["DJANGO_SETTINGS_MODULE"] = "quotas_settings"

from deliveries import NO_ID, command, effects, work

from django.conf import settings
from django.db import connection, transaction
from django.test import override_settings

from django_outbox import enqueue
from django_outbox.consumers import NOT_MADE, find_call

from courier.models import Recipient
from courier.tasks import track
from crm.consumers import note

ADDRESSES = ["encrypted@example.com", "plain@example.com"]


def stored_addresses():
    with connection.cursor() as cursor:
        cursor.execute("SELECT email FROM courier_recipient ORDER BY id")
        return [email for (email,) in cursor.fetchall()]


def store():
    with override_settings(OUTBOX_ENCRYPTION=settings.OUTBOX_ENCRYPTION | {"WRITE_PLAINTEXT": []}):
        Recipient.objects.create(email=ADDRESSES[0])
    Recipient.objects.create(email=ADDRESSES[1])
    assert [each in ADDRESSES for each in stored_addresses()] == [False, True]
    with transaction.atomic():
        pickups = [enqueue("pickup.ordered", {"n": n}).message_id for n in "12345"]
        for n in "123":
            enqueue("label.ordered", {"n": n}, aggregate=("order", 1))
    note("first pickup", NO_ID, str(pickups[0]))
    work()
    track.enqueue("waiting")
    command("outbox_relay", "--once")
    assert (effects("labels"), effects("pickups"), effects("track")) == (["1"], ["parcel 1"], [])
    print("stored")


def open_():
    track.enqueue("new")  # Must join the line that the release began.
    for _ in range(20):  # The rates and the end of the outage make the work wait briefly.
        work()
        if len(effects("labels") + effects("pickups") + effects("track")) >= 10:
            break
        time.sleep(0.5)
    assert effects("labels") == list("123"), effects("labels")
    assert sorted(effects("pickups")) == [f"parcel {n}" for n in "12345"], effects("pickups")
    assert effects("track") == ["waiting", "new"], effects("track")
    assert find_call(effects("first pickup")[0], consumer="pickups", look_up=lambda key: NOT_MADE).outcome == "parcel 1"
    assert [Recipient.objects.get(email=each).email for each in ADDRESSES] == ADDRESSES
    command("outbox_decrypt", "courier.recipient")
    assert stored_addresses() == ADDRESSES
    print("opened: quotas, outages of requests and a column in both forms")


if __name__ == "__main__":
    {"store": store, "open": open_}[sys.argv[1]]()
