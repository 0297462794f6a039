"""A deleted owner's endpoints are retired in every listed outbox, but not those of its namesakes."""

import pytest
from django.contrib.auth.models import User
from django.db import OperationalError, connections, transaction

from django_outbox import using_outbox
from django_outbox.webhooks import create_endpoint
from django_outbox.webhooks.models import Endpoint
from tests.support.tables import empty_tables
from tests.support.webhooks import place, send

OTHER = "sqlite"
BOTH = ["default", OTHER]


@pytest.fixture(autouse=True)
def _listed(database, settings, model_owners):
    if connections["default"].vendor in ("sqlite", "mongodb"):
        pytest.skip("The default database must be an SQL server.")
    empty_tables(OTHER)  # Other tests use it as their default database.
    settings.OUTBOX = {**settings.OUTBOX, "DATABASES": BOTH}
    yield
    empty_tables(OTHER)


@pytest.fixture
def owner(_listed, receiver):
    """A user in the default database, with an endpoint in each outbox."""
    user = User.objects.create(pk=7, username="ada")
    for alias in BOTH:
        with using_outbox(alias):
            create_endpoint(owner=user, url=receiver.url("/"), topics=["#"])
    return user


def in_service():
    return [it for it in BOTH if Endpoint.objects.using(it).filter(retired_at=None).exists()]


@pytest.mark.parametrize("alias", BOTH)
def test_the_endpoints_are_retired_in_every_outbox(owner, receiver, alias):
    with transaction.atomic(), using_outbox(alias):
        owner.delete()
    assert in_service() == []


def test_only_the_last_event_is_sent_after_a_deletion_in_another_outbox(owner, receiver):
    with transaction.atomic():
        with using_outbox(OTHER):
            owner.delete()
        place(7, "closed")
        with using_outbox(OTHER):
            User.objects.create(pk=7, username="successor")
        place(7, "opened")
    place(7, "later")
    send()
    assert [each.data["n"] for each in receiver.requests] == ["closed"]


@pytest.mark.parametrize("alias", BOTH)
def test_a_deletion_that_is_rolled_back_retires_nothing(owner, alias):
    with transaction.atomic(), using_outbox(alias):
        owner.delete()
        transaction.set_rollback(True)
    assert in_service() == BOTH


@pytest.mark.parametrize(("alias", "other"), [BOTH, BOTH[::-1]])
def test_another_shards_owner_with_the_same_key_keeps_its_endpoints(owner, alias, other):
    User.objects.using(OTHER).create(pk=7, username="grace")
    with using_outbox(alias):
        User.objects.using(alias).get().delete()
    assert in_service() == [other]


def test_an_outbox_that_is_down_does_not_fail_a_deletion_elsewhere(owner, caplog):
    def refuse(*arguments):
        raise OperationalError("unreachable")

    with connections[OTHER].execute_wrapper(refuse):
        owner.delete()
    assert in_service() == [OTHER]
    assert "unreachable" in caplog.text
