"""The endpoints of a deleted owner or tenant get its earlier events, and none of a successor's."""

from datetime import timedelta

import pytest
from django.contrib.auth.models import Group, User
from django.core.exceptions import ValidationError
from django.db import connection, transaction
from django.db.models.deletion import Collector

from django_outbox import Unique, enqueue, webhooks
from django_outbox.models import AuditEntry, Delivery, OutboxMessage
from django_outbox.operations.prune import prune
from django_outbox.operations.tenants import retire_tenant
from django_outbox.relay.loop import Relay
from django_outbox.webhooks.models import Endpoint, OwnerDeletion
from django_outbox.webhooks.outgoing.checks import check_endpoints
from django_outbox.webhooks.outgoing.retirement import retire_endpoints_of_tenant
from tests.support.databases import on_databases, on_every_database
from tests.support.tenants import HOOK, OWN_TABLES, SharedTables, retire, tenant
from tests.support.time_zones import other_zone
from tests.support.webhooks import place, send

__all__ = ["other_zone"]

pytestmark = pytest.mark.slow


def received(receiver):
    send()
    return sorted((each.path, each.data["n"]) for each in receiver.requests)


def user(pk=7):
    return User.objects.create(pk=pk, username=str(pk))


@pytest.mark.parametrize("use_tz", [True, False])
@on_every_database
def test_a_successor_inherits_nothing(endpoint, receiver, model_owners, settings, use_tz):
    settings.USE_TZ = use_tz
    endpoint("/old", owner=user()), endpoint("/group", owner=Group.objects.create(pk=7))
    place(7, "earlier")
    with transaction.atomic():
        User.objects.all().delete()
        place(7, "closed")
    place(7, "later")
    successor = user()
    assert not webhooks.endpoints_of(successor).exists()
    assert webhooks.endpoints_of(Group(pk=7)).exists()
    assert received(receiver) == [("/old", "closed"), ("/old", "earlier")]


@on_databases("mysql", "sqlite")
def test_an_endpoint_gets_the_events_of_its_lifetime_in_any_time_zone(
    other_zone, endpoint, receiver, model_owners
):
    endpoint(owner=user())
    place(7, "earlier")
    User.objects.all().delete()
    user()
    place(7, "of the successor")
    assert received(receiver) == [("/", "earlier")]


def test_a_successor_in_the_same_transaction_inherits_nothing(endpoint, receiver, model_owners):
    endpoint(owner=(first := user()))
    with transaction.atomic():
        first.delete()
        place(7, "closed"), user(), place(7, "opened")
    assert received(receiver) == [("/", "closed")]


def test_a_deletion_that_is_rolled_back_retires_nothing(endpoint, receiver, model_owners):
    endpoint(owner=user())
    with transaction.atomic():
        with transaction.atomic():
            User.objects.get().delete()
            transaction.set_rollback(True)
        place(7, 1)
    place(7, 2)
    assert received(receiver) == [("/", 1), ("/", 2)]


def test_a_deleted_owner_gets_no_new_endpoint(endpoint, model_owners):
    stale = user()
    User.objects.all().delete()
    with pytest.raises(ValidationError) as refused:
        endpoint(owner=stale)
    assert refused.value.error_dict["owner"][0].code == "deleted_owner"
    assert not webhooks.endpoints_of(user()).exists()


def test_the_spelling_of_a_deleted_key_does_not_matter(endpoint, receiver, model_owners):
    endpoint(owner=user())
    with transaction.atomic():
        User(pk="007").delete()
        place(7, "closed"), user("07"), place(7, "opened")
    assert received(receiver) == [("/", "closed")]


def test_other_models_keep_their_fast_deletes(model_owners):
    assert Collector("default").can_fast_delete(AuditEntry.objects.all())


def test_a_plain_id_is_retired_by_a_call(endpoint, receiver):
    endpoint("/old"), endpoint("/other", owner="b")
    with transaction.atomic():
        assert webhooks.retire_endpoints("a") == 1
        place(n="closed"), endpoint("/new"), place(n="opened")
    place("b", "kept")
    assert received(receiver) == [("/new", "opened"), ("/old", "closed"), ("/other", "kept")]


@on_every_database
def test_unpublished_events_do_not_reach_a_successor(endpoint, receiver, model_owners):
    for n in (1, 2):
        endpoint(f"/{n}a", owner=(owner := user())), place(7, n), endpoint(f"/{n}b", owner=owner)
        owner.delete()
    endpoint("/3", owner=user()), place(7, 3)
    assert received(receiver) == [("/1a", 1), ("/1b", 1), ("/2a", 2), ("/2b", 2), ("/3", 3)]


@pytest.mark.parametrize("is_published", [False, True])
@on_every_database
def test_unique_keeps_a_successors_event(endpoint, receiver, model_owners, is_published):
    endpoint("/old", owner=(first := user()))
    place(7, 1, key=Unique("k"))
    if is_published:
        Relay().drain()
    first.delete()
    successor = user()
    assert place(7, 2, key=Unique("k")) == place(7, 3, key=Unique("k"))
    endpoint("/new", owner=successor)
    assert received(receiver) == [("/new", 2), ("/old", 1)]


def test_unique_keeps_a_successors_event_if_there_was_no_endpoint(endpoint, receiver):
    place(n=1, key=Unique("k")), webhooks.retire_endpoints("a"), endpoint()
    assert place(n=2, key=Unique("k")) == place(n=3, key=Unique("k"))
    assert received(receiver) == [("/", 2)]


@pytest.mark.parametrize("use_tz", [True, False])
@on_every_database
def test_an_owner_without_endpoints_leaves_nothing_to_a_successor(
    endpoint, receiver, model_owners, settings, use_tz
):
    settings.USE_TZ = use_tz
    user(), place(7, "earlier")
    with transaction.atomic():
        User.objects.all().delete()
        place(7, "closed")
        successor = user()
        place(7, "second"), endpoint("/second", owner=successor)
    successor.delete()
    successor = user()
    place(7, "third"), endpoint("/third", owner=successor)
    assert received(receiver) == [("/second", "second"), ("/third", "third")]


def test_deleting_a_retired_endpoint_leaves_nothing_to_a_successor(endpoint, receiver):
    old, _ = endpoint("/old"), place(n="earlier")
    webhooks.retire_endpoints("a"), webhooks.delete_endpoint(old)
    endpoint("/new"), place(n="later")
    assert received(receiver) == [("/new", "later")]


def test_a_deletion_concerns_only_its_own_model_and_tenant(endpoint, receiver, settings):
    settings.OUTBOX_TENANTS = HOOK
    for name in ("acme", "beta"):
        with tenant(name):
            place("7", name)
    with tenant("acme"):
        webhooks.retire_endpoints("7"), endpoint("/acme", owner="7")
    with tenant("beta"):
        webhooks.retire_endpoints(User(pk=7)), endpoint("/beta", owner="7")
    assert received(receiver) == [("/beta", "beta")]


def test_a_shared_owner_leaves_nothing_in_any_tenant(endpoint, receiver, model_owners, settings):
    settings.OUTBOX_TENANTS, owner = HOOK, user()
    with transaction.atomic():
        owner.delete()
        with tenant("acme"):
            place(7, "closed")
    with tenant("acme"):
        endpoint(owner=user()), place(7, "later")
    assert received(receiver) == [("/", "later")]


@on_every_database
def test_a_deletion_is_remembered_while_an_older_event_waits(database, settings):
    place(), webhooks.retire_endpoints("a")
    Relay().drain(), prune()
    assert OwnerDeletion.objects.count() == 1
    place(delay=timedelta(days=90)), webhooks.retire_endpoints("b")
    settings.OUTBOX_WEBHOOKS = {"REPLAY_RETENTION": timedelta(microseconds=1)}
    prune()
    assert OwnerDeletion.objects.get().owner == "b"


def test_a_tenants_endpoints_are_retired_together(endpoint, receiver, settings):
    settings.OUTBOX_TENANTS = HOOK
    for name in ("acme", "beta"):
        with tenant(name):
            endpoint(f"/{name}"), place(n=1)
    assert [retire_endpoints_of_tenant("acme") for _ in range(2)] == [1, 0]
    for name in ("acme", "beta"):
        with tenant(name):
            place(n=2)
    assert received(receiver) == [("/acme", 1), ("/beta", 1), ("/beta", 2)]


def test_the_last_event_of_a_deleted_tenant_has_its_granted_fields(
    endpoint, receiver, settings, monkeypatch
):
    settings.OUTBOX_TENANTS = HOOK
    with tenant("beta"), transaction.atomic():
        endpoint(personal_fields=["/email"])
        enqueue("person.added", {"account": "a", "email": "ada@example.com"})
    retire_endpoints_of_tenant("beta")
    monkeypatch.setattr(SharedTables, "names", lambda self: ["acme"])
    send()
    assert [each.data["email"] for each in receiver.requests] == ["ada@example.com"]


def test_a_successor_is_not_told_about_a_retired_endpoint(endpoint, receiver):
    made, receiver.answers["/"] = endpoint(), 410
    place(), webhooks.retire_endpoints("a"), send()
    assert Endpoint.objects.get(pk=made.pk).state == "disabled"
    assert OutboxMessage.objects.get().topic == "order.placed"


@on_every_database
def test_a_deleted_tenant_gets_its_last_events_only(endpoint, receiver, settings, monkeypatch):
    settings.OUTBOX_TENANTS = HOOK
    with tenant("acme"):
        endpoint("/acme")
    with tenant("beta"):
        endpoint("/old", personal_fields=["/email"], ordered=True), place(n="published")
    Relay().drain()
    with transaction.atomic(), monkeypatch.context() as patched:
        with tenant("acme"):
            place(n="other")
        with tenant("beta"):
            place(n="delayed", delay=timedelta(days=1))
            closed = {"account": "a", "n": "closed", "email": "ada@example.com"}
            enqueue("person.added", closed, aggregate=("account", "a"))
        patched.setattr(SharedTables, "names", lambda self: ["acme"])
        retire_tenant("beta")
    with tenant("beta"):
        assert not webhooks.endpoints_of("a").exists()
        place(n="successor")
    assert received(receiver) == [("/acme", "other"), ("/old", "closed"), ("/old", "published")]
    assert closed in [each.data for each in receiver.requests]


def test_a_deleted_tenant_gets_the_last_events_of_owners_that_were_deleted_first(
    endpoint, receiver, model_owners, settings
):
    settings.OUTBOX_TENANTS = HOOK
    with tenant("beta"):
        endpoint("/old", owner=(owner := user()))
        with transaction.atomic():
            place(7, "closed"), owner.delete()
        place(7, "later")
    retire("beta")
    assert received(receiver) == [("/old", "closed")]


def test_a_shared_owner_is_retired_in_every_tenant(endpoint, model_owners, settings):
    settings.OUTBOX_TENANTS, owner = HOOK, user()
    for name in ("acme", "beta"):
        with tenant(name):
            endpoint(owner=owner)
    owner.delete()
    assert not Endpoint.objects.filter(retired_at=None).exists()


def test_orphans_are_found(endpoint, model_owners, settings, monkeypatch):
    settings.OUTBOX_TENANTS = HOOK
    endpoint(owner=user(1)), endpoint(owner="plain"), endpoint(owner=(deleted := user(2)))
    deleted.delete()
    orphans = [endpoint(owner=user(3)), endpoint(owner=User(pk="no number"))]
    with connection.cursor() as cursor:
        cursor.execute("DELETE FROM auth_user WHERE id = 3")
    with tenant("beta"):
        orphans.append(endpoint(owner="plain"))
    monkeypatch.setattr(SharedTables, "names", lambda self: ["acme"])
    assert webhooks.orphaned_endpoints() == orphans
    [warning] = check_endpoints(databases=["default"])
    assert warning.id.endswith("W008")
    assert ", ".join(str(each.pk) for each in orphans) in warning.msg


def test_a_new_tenant_does_not_inherit_endpoints(endpoint, receiver, settings):
    settings.OUTBOX_TENANTS = HOOK
    with tenant("acme"):
        endpoint("/old"), place(n=1)
    retire("acme")
    with tenant("acme"):
        endpoint("/new"), place(n=2)
    assert received(receiver) == [("/new", 2), ("/old", 1)]


def test_a_clone_does_not_send_the_originals_webhooks(endpoint, receiver, settings):
    settings.OUTBOX_TENANTS = OWN_TABLES
    with tenant("acme"):
        endpoint(), place(n=1), Relay().drain()
    with tenant("beta"):  # It finds the same rows, as a clone does.
        assert received(receiver) == []
    assert Delivery.objects.dead().get().last_cause == "other_tenant"
