"""Send mail with Django's ``send_mail()``, and relay it."""

from django.core.mail import send_mail

from django_outbox.mail.relays import RelayWithMail
from django_outbox.models import OutboxMessage
from django_outbox.testing import Outbox

ADA, BOB, EVE = "ada@example.com", "bob@example.com", "eve@example.com"
rows = OutboxMessage.objects.order_by("id")


def send(*to, subject="Your diagnosis"):
    return send_mail(subject, "Dear Lovelace", "shop@example.com", list(to or [ADA]))


def relay():
    Outbox().make_due()
    return RelayWithMail().drain()
