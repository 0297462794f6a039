"""Read what a message's page in the admin says about its receivers."""

import re
from uuid import uuid4

from django.contrib.auth.models import User
from django.test import Client

LIST = "/admin/django_outbox/outboxmessage/"


def operator():
    client = Client()
    client.force_login(User.objects.create_superuser(str(uuid4())))
    return client


def page_of(message, client=None, *, revealed=False):
    client = client or operator()
    if revealed:
        response = client.post(f"{LIST}{message.pk}/reveal/")
    else:
        response = client.get(f"{LIST}{message.pk}/change/")
    assert response.status_code == 200
    return response.content.decode()


def story(message):
    """Return the state of each receiver, such as ``{"consumer ledger": "dead"}``."""
    return dict(re.findall(r'data-receiver="(.*?)" data-progress="(.*?)"', page_of(message)))
