"""Send mail with Anymail's attributes, and relay it to the fixture ``service``."""

from django.core.mail import EmailMessage

from django_outbox.mail.relays import RelayWithMail
from django_outbox.models import OutboxMessage
from django_outbox.publishers.registry import close_publishers
from django_outbox.testing import Outbox
from tests.support.mail_services import ADA

SHOP = "Zoë <shop@example.com>"
rows = OutboxMessage.objects.order_by("id")


def send(to=ADA, **attributes):
    message = EmailMessage("Hi", "Text", SHOP, [to])
    vars(message).update(attributes)
    return message.send()


def relay():
    """Try each waiting mail once, as a new process would."""
    close_publishers()
    Outbox().make_due()
    return RelayWithMail().drain()


def states():
    return [(row.status, row.attempts) for row in rows.all()]
