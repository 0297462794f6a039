"""Pass a customer through every feature of the example that stores something, and search all tables.

test_no_plaintext.py runs this in a process of its own. It prints the tables that have a personal value,
with the default settings, after a second pass with the SEAL options off, and after outbox_reencrypt.
"""

import json
from base64 import b64encode
from contextlib import suppress
from decimal import Decimal
from importlib import import_module
from uuid import uuid4

import django
from django.conf import settings
from django.contrib.auth.models import User
from django.core.management import call_command
from django.db import connection, transaction
from django.http import JsonResponse
from django.test import Client, RequestFactory, override_settings

from django_outbox import enqueue
from django_outbox.consumers import consumer, idempotent_request, once_outside
from django_outbox.contrib.celery import OutboxCelery
from django_outbox.exceptions import RefusedMessage
from django_outbox.relay.loop import Relay
from django_outbox.relay.runner import drain_with_consumers
from example_project.billing.models import Customer, Invoice, InvoiceLine
from example_project.billing.services import draw_up_invoice, issue_invoice, record_payment

PERSON = {"name": "Zyxwvu Qrstuv", "email": "ponmlk@example.com", "tax_id": "98765432109"}
HAS_TASKS = django.VERSION >= (6, 0)

# The example keeps its customers' names out of __str__, but many projects do not.
Customer.__str__ = lambda self: self.name
InvoiceLine.__str__ = lambda self: f"{self.description} for {self.invoice.customer.name}"


def use_the_admin():
    client = Client()
    client.force_login(User.objects.create_superuser("clerk"))

    def post(page, data):
        assert client.post(f"/admin/billing/{page}", data).status_code == 302, page

    post("customer/add/", PERSON)
    post(f"customer/{Customer.objects.get().pk}/delete/", {"post": "yes"})
    post("customer/add/", PERSON)
    pk = Customer.objects.get().pk
    post(f"customer/{pk}/change/", PERSON)
    line = {"TOTAL_FORMS": 1, "INITIAL_FORMS": 0}
    line |= {"0-description": "Work", "0-quantity": 1, "0-unit_price": 10}
    lines = {f"lines-{name}": value for name, value in line.items()}
    post("invoice/add/", {"customer": pk, "currency": "EUR", **lines})


def use_an_idempotent_view():
    view = idempotent_request(lambda request: JsonResponse(request.POST.dict(), status=201))
    headers = {"Idempotency-Key": str(uuid4())}
    for _ in range(2):
        request = RequestFactory().post("/", PERSON, headers=headers)
        request.user = User.objects.get()
        response = view(request)
        assert json.loads(response.content) == PERSON
    assert "Idempotent-Replayed" in response


@consumer("invoice.paid", name="partner", mode="seen")
def tell_the_partner(message):
    assert once_outside(message, lambda key: PERSON, name="register") == PERSON

    def refuse(key):
        raise ValueError(PERSON)

    once_outside(message, refuse, name="verify")


def send_events_and_mail():
    invoice = draw_up_invoice(Customer.objects.get(), [("Work", 1, Decimal(10))])
    record_payment(issue_invoice(invoice.pk).pk)
    drain_with_consumers(Relay(), 60)


def echo(person, fails):
    if fails:
        raise ValueError(person)
    return person


if HAS_TASKS:
    echo = import_module("django.tasks").task(echo)


def use_tasks():
    if HAS_TASKS:
        results = [echo.enqueue(PERSON, fails) for fails in (False, True)]
        drain_with_consumers(Relay(), 60)
        for result in results:
            result.refresh()
        assert results[0].return_value == PERSON
        assert results[1].errors
    with transaction.atomic():
        OutboxCelery("partner", broker="memory://").send_task("partner.greet", [PERSON])


def misspell():
    invoice = {"invoice_id": Invoice.objects.first().pk, "number": "1", "issued_on": "2026-01-01"}
    invoice |= {"total": "1.00", "currency": "EUR"}
    customer = {"id": 1, "name": PERSON["name"], "tax_id": PERSON["tax_id"]}
    for topic, payload in [
        ("invoice.issued", {**invoice, "customer": {**customer, "taxid": PERSON["tax_id"]}}),
        ("invoice.issued", {**invoice, "costumer": customer}),
        ("invoice.isued", {**invoice, "customer": customer}),
    ]:
        with suppress(RefusedMessage), transaction.atomic():
            enqueue(topic, payload)


def spellings(value):
    """Yield the value as it is, and the part of its base64 that is the same at each offset."""
    yield value
    for offset in range(3):
        yield b64encode(b" " * offset + value.encode()).decode()[4:-4]


def tables_with_plaintext():
    found = []
    with connection.cursor() as cursor:
        for table in connection.introspection.table_names(cursor):
            text = str(cursor.execute(f'SELECT * FROM "{table}"').fetchall()).lower()
            if any(each.lower() in text for value in PERSON.values() for each in spellings(value)):
                found.append(table)
    return found


def main():
    call_command("migrate", verbosity=0)
    use_the_admin()
    use_an_idempotent_view()
    send_events_and_mail()
    use_tasks()
    misspell()
    by_default = tables_with_plaintext()

    outbox = {**settings.OUTBOX, "SEAL_RESPONSES": False, "SEAL_OUTCOMES": False}
    outbox["CELERY"] = {"SEAL": False}
    with override_settings(OUTBOX=outbox):
        use_an_idempotent_view()
        send_events_and_mail()
        use_tasks()
    turned_off = tables_with_plaintext()
    call_command("outbox_reencrypt")
    print(json.dumps([by_default, turned_off, tables_with_plaintext()]))
