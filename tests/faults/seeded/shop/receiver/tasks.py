from django.conf import settings

from django_outbox.contrib.celery import ConsumerTask
from tests.faults.seeded.shop.handling import handle, work
from tests.faults.seeded.shop.receiver.celery import app
from tests.faults.seeded.shop.receiver.holding import allow_transactions

allow_transactions()


@app.task(base=ConsumerTask, name="ledger", topics=["order.*"])
def book(message):
    handle("ledger", message)


@app.task(base=ConsumerTask, name="audit", topics=["order.*"])
def audit(message):
    """Handle every CloudEvent, including those for which the ledger fails."""
    work("audit", message.id, message.attempt, "good", message.payload["customer"])


if settings.SHOP.cluster and not (settings.FOLDER / "removed").exists():

    @app.task(base=ConsumerTask, name="charges", topics=["charge.*"])
    def charge(message):
        handle("charges", message)
