"""As durable.py, for what the handlers and views of 0.11.0 store: replies, requests, responses, keys and Celery messages.

The half that opens the data checks only behaviour that the manual describes.
"""

import io
import json
import os
import sys
from contextlib import suppress
from pathlib import Path
from uuid import NAMESPACE_URL, UUID, uuid5

sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))
os.environ["DJANGO_SETTINGS_MODULE"] = "replies_settings"

from deliveries import FAR, NAME, NO_ID, command, effects  # This loads the settings before durable.py can choose its own.
from durable import just_now

from django.conf import settings
from django.contrib.auth.models import User
from django.core import mail
from django.core.management import CommandError, call_command
from django.db import IntegrityError, transaction
from django.test import Client, override_settings

from django_outbox import Replace, Unique, cancel, enqueue, reply
from django_outbox.consumers import NOT_MADE, Found, consumer, find_call, once_outside
from django_outbox.contrib.celery import ConsumerTask
from django_outbox.encryption import Erased, erase
from django_outbox.exceptions import AmbiguousCall, CallClosed, OutcomeUnknown, RejectMessage
from django_outbox.mail import find_mail
from django_outbox.models import OutboxMessage

from crm.consumers import note
from crm.models import Person
from studio.celery import app
from studio.tasks import STORING

#: What the consumer "quotes" replies for each name.
answers = {"equal": "A", "corrected": "A", "restored": "A", "person": "p1@example.com", "customer": "123"}
#: The price that the consumer "signatures" enqueues with an id of its own.
own_price = "A"


def id_of(n):
    return str(UUID(int=uuid5(NAMESPACE_URL, n).int, version=4))


def send(topic, n, payload={}, **options):
    with transaction.atomic():
        return enqueue(topic, {"n": n, **payload}, message_id=UUID(id_of(n)), **options)


def work(*names):
    command("outbox_relay", "--once")
    command("outbox_consume", "--once", "--consumers", ",".join(names))


def run_again(name, *names, options=()):
    command("outbox_replay", "--consumer", name, "--force", *options, *(f"--id={id_of(n)}" for n in names))


def requeue(queue):
    command("outbox_dead_letters", "--requeue", "--queue", queue, "--all")


def with_outbox(**options):
    return override_settings(OUTBOX=settings.OUTBOX | options)


def take_messages(queue):
    """Remove the messages from a queue of Celery's broker, and return them."""
    with app.connection_for_read() as connection:
        return list(iter(lambda: connection.default_channel.basic_get(queue, no_ack=True), None))


# Replies.


@consumer("quote.asked", name="quotes")
def quote(message):
    n = message.payload["n"]
    if n == "person":
        reply(message, "person.joined", {"account": 7, "uid": NO_ID, "email": answers[n]})
    elif n == "customer":  # This event type has a personal field, but no subject.
        reply(message, "customer.registered", {"number": 7, "tax_id": answers[n]})
    else:
        reply(message, "quote.given", {"text": f"{n} {answers[n]}"})


@consumer("contract.sent", name="signatures")
def sign(message):
    enqueue("quote.given", {"text": f"own id {own_price}"}, message_id=UUID(id_of(own_price)), on_conflict="ignore")


@consumer("quote.given", "person.joined", "customer.registered", name="buyer")
def buy(message):
    payload = message.payload
    note("buyer", message.id, payload.get("text") or payload.get("email") or payload["tax_id"])


def new_replies():
    before = len(effects("buyer"))
    work("quotes", "signatures")
    work("buyer")
    return sorted(effects("buyer")[before:])


def store_replies():
    global own_price
    from django_outbox.models import Reply

    for n in answers:
        send("quote.asked", n)
    send("contract.sent", "contract")
    assert len(new_replies()) == 6
    answers["corrected"] = own_price = "B"
    run_again("quotes", "corrected")
    run_again("signatures", "contract")
    assert new_replies() == ["corrected B", "own id B"]
    # Without its row, only the derived id keeps this reply from being repeated.
    assert Reply.objects.filter(handled_id=id_of("restored")).delete()[0] == 1


def check_replies():
    global own_price
    answers["corrected"] = own_price = "B"
    run_again("quotes", *answers)
    run_again("signatures", "contract")
    assert (found := new_replies()) == [], found

    own_price = "A"
    answers.update(corrected="A", person="p2@example.com", customer="456")
    run_again("quotes", "corrected", "person", "customer")
    run_again("signatures", "contract")
    assert (found := new_replies()) == ["456", "corrected A", "p2@example.com"], found
    assert id_of("A") in error_of("contract", "signatures")  # ReplacedEvent names the earlier reply.


def error_of(n, name):
    output = io.StringIO()
    call_command("outbox_stats", "--json", "--id", id_of(n), stdout=output)
    [message] = json.loads(output.getvalue())["messages"]
    return next(each["error"] for each in message["receivers"] if each["name"] == name)


# External requests.

#: The keys of the requests that this process has made.
requests = []


def charge(key):
    requests.append(key)
    return {"who": NAME, "key": key}


def refund(key):
    requests.append(key)
    return "refunded"


def lose_the_outcome(key):
    requests.append(key)
    return object()


def make_requests(message):
    """Call ``once_outside()``. The stored call sites describe this function, so leave it as it is."""
    n = message.payload["n"]
    if n == "closed" and STORING:
        raise RejectMessage("not yet")
    if n == "lost":
        return once_outside(message, lose_the_outcome)
    if STORING or n not in ("branched", "refused"):
        outcome = once_outside(message, charge)
    if n == "refused":
        outcome = once_outside(message, charge)
    if n == "branched" and not STORING:
        outcome = once_outside(message, refund)
    return outcome


@consumer("payment.due", name="payer", mode="seen")
def pay(message):
    n = message.payload["n"]
    try:
        outcome = make_requests(message)
    except (AmbiguousCall, CallClosed, OutcomeUnknown) as error:
        outcome = type(error).__name__
    note(f"payer {n}", message.id, json.dumps(outcome))
    if STORING and not n.startswith("repeat"):
        raise RejectMessage("not yet")


def outcomes(n):
    return [json.loads(each) for each in effects(f"payer {n}")]


def bytecode():
    return (pay.__code__.co_code + make_requests.__code__.co_code).hex()


def store_requests():
    from django_outbox.models import ExternalCall

    for n in ("paid", "branched", "refused", "closed", "lost", "repeated", "repeat due"):
        send("payment.due", n)
    work("payer")
    assert find_call(id_of("closed"), consumer="payer") is NOT_MADE
    run_again("payer", "repeated", options=["--repeat-requests"])
    work("payer")
    run_again("payer", "repeat due", options=["--repeat-requests"])
    note("bytecode", NO_ID, bytecode())

    for column in ("is_closed", "is_outcome_lost", "is_repeat_due", "repeats"):
        assert any(ExternalCall.objects.values_list(column, flat=True)), column
    assert ExternalCall.objects.get(message_id=id_of("refused")).refused_site
    assert "$encrypted" in str(ExternalCall.objects.filter(message_id=id_of("paid")).values_list())


def check_requests():
    requeue("consumer:payer")
    work("payer")
    first, second = outcomes("paid")
    assert first == second and second["who"] == NAME, second
    assert outcomes("closed") == ["CallClosed"], outcomes("closed")
    assert outcomes("lost")[-1] == "OutcomeUnknown", outcomes("lost")
    first, second = outcomes("repeat due")
    assert requests == [second["key"]] != [first["key"]], requests
    if effects("bytecode") == [bytecode()]:  # With another Python, the handler counts as edited.
        for n in ("branched", "refused"):
            assert outcomes(n)[-1] == "AmbiguousCall", (n, outcomes(n))

    found = find_call(id_of("repeated"), consumer="payer")
    assert isinstance(found, Found) and found.outcome == outcomes("repeated")[1], found
    run_again("payer", "repeated", options=["--repeat-requests"])
    work("payer")
    assert len({each["key"] for each in outcomes("repeated")}) == 3, outcomes("repeated")


# Idempotent views.


def post(key, user=None, **headers):
    client = Client()
    if user:
        client.force_login(User.objects.get_or_create(username=user)[0])
    headers["Idempotency-Key"] = id_of(key)
    return client.post("/orders/", "who=Ada+%C5%9Eahin", "application/x-www-form-urlencoded", headers=headers)


def place_orders():
    return [post("user", "ada"), post("client", authorization="Bearer one"), post("guest")]


def store_responses():
    from django_outbox.models import StoredResponse

    assert [each.status_code for each in place_orders()] == [201] * 3
    assert "Ada" not in str(list(StoredResponse.objects.values_list()))


def check_responses():
    for number, response in enumerate(place_orders(), 1):
        assert (response.status_code, response.json()) == (201, {"order": f"order {number}", "who": NAME}), response.content
    assert b"idempotency_key_other_client" in post("client", authorization="Bearer two").content
    assert b"idempotency_key_reused" in post("user", "ada", host="other.example.com").content
    assert post("user", "bo").json()["order"] == "order 4"


# Message keys.


def store_keys():
    from django_outbox.models import KeySecret, MessageKey

    send("reminder.due", "replaceable", key=Replace("reminder"), available_at=FAR)
    for topic in ("index.stale", "cache.stale"):
        send(topic, topic, key=Unique("product"), available_at=FAR)
    assert MessageKey.objects.count() == 3
    assert "$encrypted" in KeySecret.objects.get().secret


def check_keys():
    assert send("index.stale", "dropped", key=Unique("product")).payload == {"n": "index.stale"}
    with override_settings(SECRET_KEY="another"):  # Only the stored secret finds the keys now.
        assert send("cache.stale", "dropped", key=Unique("product")).payload == {"n": "cache.stale"}
        assert send("reminder.due", "replacement", key=Replace("reminder"), available_at=FAR).key_outcome == "replaced"
        with transaction.atomic():
            assert cancel(key="product")
    discarded = OutboxMessage.objects.discarded().order_by("id")
    assert [each.payload["n"] for each in discarded] == ["replaceable", "index.stale", "cache.stale"]


# Celery messages.


@app.task(base=ConsumerTask, name="desk.book")
def book(message):
    note("desk", message.id, f"{message.payload['n']}: {message.payload['who']}")


@app.task(name="desk.notify")
def notify(text):
    raise AssertionError("No worker runs.")


@consumer("call.wanted", name="caller")
def call_a_task(message):
    transaction.on_commit(lambda: 1 / 0)  # This keeps the handler's process from sending the call.
    notify.apply_async([NAME], queue="notices")


def store_as_a_worker(queue):
    """Store the messages in the queue, with the class that a Celery worker uses for that."""
    from unittest.mock import Mock

    from django_outbox.brokers.celery.events.received_call import ReceivedCall
    from django_outbox.celery_workers.events.calls import _CallIntake, _Held

    intake = _CallIntake(queue, app, "redis")
    for message in take_messages(queue):
        intake.add(_Held(ReceivedCall.of(message, queue), message, Mock()))
    while intake.has_work:
        intake.work()


def store_celery_messages():
    from django_outbox.models import Delivery, StoredDeadLetter

    book.apply_async([{"n": "delayed", "who": NAME}], queue="desk")
    send("visit.planned", "too large", {"who": "Bo", "padding": "x" * 5000}, aggregate=("visit", 1))
    send("visit.moved", "behind", {"who": "Bo"}, aggregate=("visit", 1))
    send("visit.planned", "named", {"who": "Cem"}, aggregate=("visit", 2))
    command("outbox_relay", "--once")
    # Without their rows, these two are like the events of another service.
    OutboxMessage.objects.filter(aggregate_type="visit", aggregate_id="1").delete()
    with with_outbox(MAX_MESSAGE_BYTES=2000):
        store_as_a_worker("desk")
    assert StoredDeadLetter.objects.get().queue == "celery-on-redis:desk.dead"
    assert Delivery.objects.get(last_cause="not_stored").status == "dead"
    assert "$argument" in OutboxMessage.objects.get(topic="desk.book").payload


def store_a_call_of_a_handler():
    """This comes last, because the call is due."""
    call = OutboxMessage.objects.pending().filter(kind="celery_task")
    assert "Ada" not in str(call.get().payload)
    call.update(available_at=just_now())


def check_celery_messages():
    work("desk.book")
    [call] = take_messages("notices")
    assert (call.headers["task"], call.decode()[0]) == ("desk.notify", [NAME]), call.headers
    assert call.headers["outbox-refuses-blanks"]

    assert sorted(effects("desk")) == [f"delayed: {NAME}", "named: Cem"], effects("desk")
    command("outbox_dead_letters", "--requeue", "--task", "desk.book")
    work("desk.book")
    assert effects("desk")[2:] == ["too large: Bo", "behind: Bo"], effects("desk")


# Erasure, blind indexes and the owner of the tables.


@consumer("person.joined", name="addresses")
def read_address(message):
    email = message.payload["email"]
    if message.payload["account"] == 8:
        note("addresses", message.id, "erased" if not STORING and isinstance(email, Erased) else f"{email}")


def store_persons():
    from django_outbox.models import Delivery

    for number, email in enumerate(["straße@example.com", "strasse@example.com", "gone@example.com"]):
        person = Person.objects.create(number=number, email=email)
    with transaction.atomic():
        enqueue("person.joined", {"account": 8, "uid": str(person.uid), "email": email})
    for address in (email, "strasse@example.com"):
        mail.send_mail("Sent", NAME, "shop@example.com", [address])
    command("outbox_relay", "--once")
    mail.send_mail("Waiting", NAME, "shop@example.com", [email])
    erase(("person", person.uid))
    command("outbox_consume", "--once", "--consumers", "addresses")
    journal = {str(path.relative_to(settings.JOURNAL)): path.read_text() for path in Path(settings.JOURNAL).rglob("*") if path.is_file()}
    note("journal", NO_ID, json.dumps(journal))
    assert Delivery.objects.get(last_cause="erased").status == "dead"
    assert cleared_mail() == [True, False, False]


def cleared_mail():
    return [each.payload == {"erased": True} for each in OutboxMessage.objects.filter(kind="mail").order_by("id")]


def restore_the_journal():
    for name, text in json.loads(effects("journal")[0]).items():
        Path(settings.JOURNAL, name).parent.mkdir(parents=True, exist_ok=True)
        Path(settings.JOURNAL, name).write_text(text)
    command("outbox_erase", "--again")


def check_persons():
    requeue("consumer:addresses")
    work("addresses")
    assert effects("addresses") == ["erased"], effects("addresses")
    assert [(each.subject, each.body, each.to) for each in mail.outbox] == [("Waiting", NAME, ["gone@example.com"])]
    assert cleared_mail() == [True, False, True], cleared_mail()
    assert (find_mail("gone@example.com").count(), find_mail("strasse@example.com").count()) == (0, 1)

    # The keyring has a new primary index key, but the column must go on using the stored one.
    assert [Person.objects.get(email=each).number for each in ("Straße@example.com", "STRASSE@example.com")] == [0, 1]
    with suppress(IntegrityError), transaction.atomic():
        Person.objects.create(number=9, email="strasse@example.com")
        raise AssertionError("The blind index has accepted a duplicate.")


def store_an_adoption():
    with with_outbox(SOURCE="/former"):
        command("outbox_consumers", "--adopt-tables")
    command("outbox_consumers", "--adopt-tables")


def check_the_owner():
    """This comes first, because a relay would take tables that have no owner."""
    try:
        with with_outbox(SOURCE="/former"):
            command("outbox_relay", "--once")
    except CommandError as error:
        assert "'/shop'" in str(error) and "--adopt-tables" in str(error), error
    else:
        raise AssertionError("Another project has used the tables.")


def store():
    store_an_adoption()
    command("outbox_consumers", "--store")
    store_replies()
    store_requests()
    store_responses()
    store_keys()
    send("call.wanted", "call")
    work("caller")
    store_celery_messages()
    store_persons()
    store_a_call_of_a_handler()
    print("stored")


def open_():
    check_the_owner()
    restore_the_journal()
    check_responses()
    check_keys()
    check_celery_messages()
    check_persons()
    check_replies()
    check_requests()
    command("outbox_reencrypt")
    print("opened: replies, requests, responses, message keys, Celery messages and erased mail")


if __name__ == "__main__":
    {"store": store, "open": open_}[sys.argv[1]]()
