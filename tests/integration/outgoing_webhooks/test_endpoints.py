"""The Python API for endpoints, the opt-in of event types, and the system checks."""

import os
import subprocess
import sys
from base64 import b64encode
from datetime import timedelta
from io import StringIO
from uuid import uuid4

import pytest
from django.contrib.auth.models import Group, Permission, User
from django.core.exceptions import ValidationError
from django.core.management import call_command
from django.db import DatabaseError, connection, transaction
from django.utils.functional import SimpleLazyObject

from django_outbox import Replace, Unique, cancel, enqueue, webhooks
from django_outbox.event_types.registry import InvalidEventType, event_type, find_event_type
from django_outbox.models import Destination, OutboxMessage
from django_outbox.relay.loop import Relay
from django_outbox.testing import Outbox
from django_outbox.webhooks.checks import check_setup
from django_outbox.webhooks.models import Endpoint
from django_outbox.webhooks.outgoing.checks import (
    check_address_policy,
    check_endpoints,
    check_sending,
)
from django_outbox.webhooks.outgoing.publisher import store_declarations
from tests.support.databases import on_every_database
from tests.support.registries import forget_event_type, forget_webhook_event
from tests.support.tenants import HOOK, tenant
from tests.support.transactions import managed_by_hand
from tests.support.webhooks import event_types, place, send

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *(("owner", each) for each in (None, "", True, 1.5, "a\0", "a" * 256, webhooks.TENANT)),
        *(("owner", Endpoint()), ("url", None), ("url", "private"), ("secret", "whsec_private")),
        *(
            ("topics", each)
            for each in ([], "#", ["order.audited"], ["a..b"], ["django-task.#"], [1])
        ),
        *(("rate_limit", each) for each in (0, float("nan"), "1", True)),
        *(("max_concurrency", 0), ("ordered", "no"), ("description", "a\nb")),
        *(("personal_fields", True), ("personal_fields", ["email"])),
    ],
)
def test_an_invalid_value_is_refused_by_name(name, value):
    valid = {"owner": "a", "url": "http://127.0.0.1/", "topics": ["#"]}
    with pytest.raises(ValidationError) as raised:
        webhooks.create_endpoint(**{**valid, name: value})
    assert list(raised.value.message_dict) == [name]
    assert "private" not in str(raised.value)


@on_every_database
@pytest.mark.parametrize("commits", [True, False])
def test_changes_follow_a_transaction_that_is_managed_by_hand(database, endpoint, commits):
    changed, deleted = endpoint("/changed"), endpoint("/deleted")
    with managed_by_hand(commits=commits):
        webhooks.update_endpoint(changed, description="new")
    with managed_by_hand(commits=commits):
        webhooks.delete_endpoint(deleted)
    with managed_by_hand(commits=commits):
        endpoint("/created")
    found = {
        each.url.rpartition("/")[2]: each.description
        for each in webhooks.endpoints_of(changed.owner)
    }
    assert found == (
        {"changed": "new", "created": ""} if commits else {"changed": "", "deleted": ""}
    )


def test_the_owner_cannot_be_changed(endpoint):
    with pytest.raises(TypeError, match="owner"):
        webhooks.update_endpoint(endpoint(), owner="b")


def test_owners_of_different_models_never_share_events(endpoint, receiver, model_owners):
    owners = {"/user": User(pk=7), "/group": Group(pk=7), "/plain": 7, "/text": "auth.user:7"}
    made = {path: endpoint(path, owner=owner) for path, owner in owners.items()}
    receiver.answers["/group"] = 410
    for topic in ("order.placed", "order.paid", "person.added"):
        place(7, n=topic, topic=topic)
    send()
    assert sorted((each.path, each.data["n"]) for each in receiver.requests) == [
        ("/group", "order.paid"),
        ("/plain", "person.added"),
        ("/user", "order.placed"),
    ]
    for path, owner in owners.items():
        assert list(webhooks.endpoints_of(owner)) == [made[path]]
    assert list(webhooks.endpoints_of(SimpleLazyObject(lambda: User(pk=7)))) == [made["/user"]]
    disabled = OutboxMessage.objects.get(topic="webhook-endpoint.disabled").payload
    assert (disabled["owner_model"], disabled["owner"]) == ("auth.group", "7")


def test_an_owner_that_no_event_can_have_is_refused(endpoint, model_owners):
    definition = find_event_type("person.added", 1).definition
    webhooks.webhook_event(owner="/account", owner_model=User)(definition)
    for owner in (7, Permission(pk=7)):
        with pytest.raises(ValidationError) as raised:
            endpoint(owner=owner)
        assert [each.code for each in raised.value.error_dict["owner"]] == ["unknown_owner"]


@pytest.mark.parametrize(
    ("owner", "model"),
    [*(("/account", each) for each in ("auth.Nobody", "User", "", int)), (webhooks.TENANT, User)],
)
def test_the_owner_model_must_be_the_model_of_a_field(owner, model):
    definition = find_event_type("order.paid", 1).definition
    with pytest.raises(InvalidEventType, match="owner_model"):
        webhooks.webhook_event(owner=owner, owner_model=model)(definition)


def test_plain_ids_from_different_fields_are_refused():
    definition = find_event_type("order.paid", 1).definition
    webhooks.webhook_event(owner="/n")(definition)
    assert ids(check_sending()) == ["E006"]
    webhooks.webhook_event(owner="/n", owner_model=User)(definition)
    assert check_sending() == []


@pytest.mark.parametrize(
    ("topic", "owner", "schema", "expected"),
    [
        ("loan.refused", "/account_id", {}, []),
        ("loan.refused", "/accountId", {}, []),
        ("loan.refused", "/loan/account/id", {}, []),
        ("account.closed", "/id", {}, []),
        ("user.joined", "/id", {}, ["E006"]),
        ("loan.refused", "/bank_account_id", {}, ["E006"]),
        ("loan.refused", "/user_id", {"type": "string", "format": "uuid"}, []),
    ],
)
def test_only_plain_ids_that_may_collide_are_refused(topic, owner, schema, expected):
    for step in reversed(owner.split("/")[1:]):
        schema = {"type": "object", "properties": {step: schema}}
    webhooks.webhook_event(owner=owner)(event_type(topic)(type("Event", (), {"schema": schema})))
    try:
        assert [each.id[-4:] for each in check_sending() if each.is_serious()] == expected
    finally:
        forget_event_type(topic, 1)
        forget_webhook_event(topic, 1)


def test_an_event_waits_for_an_endpoint_that_lacks_the_new_owner_model(endpoint):
    endpoint(owner=7)
    for topic in webhooks.webhook_topics():
        definition = find_event_type(topic, 1).definition
        webhooks.webhook_event(owner="/account", owner_model=User)(definition)
    place(account=7)
    assert send() == 0
    assert "set its Endpoint.owner_model" in OutboxMessage.objects.get().last_error
    Endpoint.objects.update(owner_model="auth.User")
    Outbox().make_due()
    assert send() == 0
    assert "run migrate" in OutboxMessage.objects.get().last_error
    store_declarations(using="default")  # As at the end of migrate.
    assert Endpoint.objects.get().owner_model == "auth.user"
    Outbox().make_due()
    assert send() == 1


@on_every_database
@pytest.mark.parametrize("was_plain", [True, False])
def test_beside_a_plain_kind_of_owner_only_a_former_receiver_needs_the_model(endpoint, was_plain):
    endpoint(owner=7, topics=["order.*"])
    if was_plain:
        place(account=7)
        assert send() == 1
    definition = find_event_type("order.placed", 1).definition
    webhooks.webhook_event(owner="/account", owner_model=User)(definition)
    place(account=7)
    with transaction.atomic():
        enqueue("order.paid", {"account": 7, "n": 1})
    assert send() == (0 if was_plain else 1)
    waiting = OutboxMessage.objects.filter(last_error__contains="Endpoint.owner_model")
    assert waiting.count() == (2 if was_plain else 0)


@on_every_database
@pytest.mark.parametrize("origin", ["created", "loaded", "deferred", "refreshed", "rotated"])
def test_saving_does_not_undo_the_changes_of_others(endpoint, origin):
    stale = endpoint(personal_fields=["/email"])
    if origin == "loaded":
        stale = Endpoint.objects.get()
    elif origin == "deferred":
        stale = Endpoint.objects.defer("secret").get()
        assert stale.secret
    elif origin == "refreshed":
        webhooks.rotate_secret(Endpoint.objects.get())
        stale.refresh_from_db()
    elif origin == "rotated":
        webhooks.rotate_secret(stale)
    stale.max_concurrency = 2
    stale.save()
    other = Endpoint.objects.get()
    secret = webhooks.rotate_secret(other, overlap=timedelta(0))
    webhooks.update_endpoint(other, personal_fields=[], max_concurrency=3)
    webhooks.disable_endpoint(other)
    Endpoint.objects.update(failures=4)
    stale.description = "new"
    stale.topics.append("order.*")
    stale.save()
    row = Endpoint.objects.get()
    assert (row.secret, row.old_secrets, row.personal_fields) == (secret, [], [])
    assert (row.state, row.failures, row.max_concurrency) == ("disabled", 4, 3)
    assert (row.description, row.topics) == ("new", ["#", "order.*"])
    assert row.revision == other.revision + 1


def test_a_change_is_saved_again_after_a_rollback(endpoint):
    made = endpoint()
    made.description = "new"
    with transaction.atomic():
        made.save()
        transaction.set_rollback(True)
    made.save()
    assert Endpoint.objects.get().description == "new"


def test_saving_does_not_bring_a_deleted_endpoint_back(endpoint):
    made = endpoint()
    webhooks.delete_endpoint(made)
    made.description = "new"
    with pytest.raises(DatabaseError):
        made.save()
    assert not Endpoint.objects.exists()


def test_a_newer_version_without_the_decorator_is_refused():
    definition = event_type("order.paid", version=2)(
        type("V2", (), {"schema": find_event_type("order.paid", 1).definition.schema})
    )
    try:
        assert ids(check_sending()) == ["E007"]
        webhooks.webhook_event(owner="/account", owner_model=User)(definition)
        assert ids(check_sending()) == ["E010"]
        webhooks.webhook_event(owner="/account")(definition)
        assert check_sending() == []
    finally:
        forget_event_type("order.paid", 2), forget_webhook_event("order.paid", 2)


@pytest.mark.parametrize(
    "grant", ["/emial", "/e", "/", "/email/", "/email/*", "/people/name", "/people/*/nam"]
)
def test_a_grant_that_matches_no_field_is_refused_or_reported(endpoint, grant):
    made = endpoint(personal_fields=["/*", "/people", "/*/*/name", "/people/0/name", "/phones/*"])
    assert check_endpoints(databases=["default"]) == []
    with pytest.raises(ValidationError) as raised:
        webhooks.update_endpoint(made, personal_fields=["/email", grant])
    assert [each.params for each in raised.value.error_dict["personal_fields"]] == [
        {"grant": grant}
    ]
    Endpoint.objects.update(personal_fields=[grant])
    assert ids(check_endpoints(databases=["default"])) == ["W009"]


def test_an_endpoint_is_created_in_the_callers_transaction(endpoint):
    with transaction.atomic():
        endpoint()
        transaction.set_rollback(True)
    assert not Endpoint.objects.exists()
    assert not Destination.objects.exists()


def test_urls_and_secrets_are_encrypted_and_follow_a_key_rotation(endpoint, settings):
    made = endpoint("/private")
    secrets = [made.secret, webhooks.rotate_secret(made)]
    rings = settings.OUTBOX_ENCRYPTION["KEYRINGS"]
    new, old = (
        f"2027a:primary:{b64encode(os.urandom(32)).decode()}",
        rings["default"].replace("primary", "retired"),
    )
    settings.OUTBOX_ENCRYPTION = {"KEYRINGS": {**rings, "default": f"{new},{old}"}}

    call_command("outbox_reencrypt", stdout=StringIO(), stderr=StringIO())

    with connection.cursor() as cursor:
        cursor.execute(f"SELECT url, secret, old_secrets FROM {Endpoint._meta.db_table}")
        stored = cursor.fetchone()
    assert all("2027a" in each for each in stored)
    assert not any(text in str(stored) for text in ("private", *secrets))
    place()
    assert send() == 1


def test_only_ten_old_secrets_are_kept(endpoint):
    made = endpoint()
    for _ in range(12):
        webhooks.rotate_secret(made, overlap=timedelta(days=1))
    assert len(Endpoint.objects.get().old_secrets) == 10


def test_resend_reaches_only_events_that_were_meant_for_the_endpoint(endpoint, receiver):
    mine, theirs, receiver.answers["/"] = endpoint(), endpoint(owner="b"), 500
    message_id = place()
    send()
    assert not webhooks.resend_event(theirs, message_id)
    assert not webhooks.resend_event(mine, uuid4())
    assert webhooks.replay_events(theirs, include_delivered=True) == 0
    assert webhooks.resend_event(mine, str(message_id))
    assert send() == 1
    OutboxMessage.objects.all().delete()
    assert not webhooks.resend_event(mine, message_id)


def test_a_cancelled_or_replaced_event_cannot_be_resent(endpoint):
    mine, cancelled, replaced = endpoint(), place(), place(key=Replace("k"))
    Relay().drain()
    assert cancel(cancelled)
    place(key=Replace("k"))
    assert not webhooks.resend_event(mine, cancelled)
    assert not webhooks.resend_event(mine, replaced)
    assert send() == 1


def test_unique_does_not_keep_an_event_from_an_endpoint_that_is_newer_than_the_waiting_one(
    endpoint,
):
    endpoint()
    first = place(key=Unique("k"))
    Relay().drain()
    endpoint(owner="b")
    assert place(key=Unique("k")) == first
    newer = endpoint("/newer")
    assert place(key=Unique("k")) != first
    assert send() == 3
    assert [each.status for each in webhooks.events_of(newer)] == ["delivered"]


def test_tenants_that_share_the_tables_never_share_events(endpoint, receiver, settings):
    settings.OUTBOX_TENANTS = HOOK
    receiver.answers["/beta/a"] = 410
    with event_types(with_tenant=True):
        endpoint("/none/a")
        for name in ("acme", "beta"):
            with tenant(name):
                endpoint(f"/{name}/a"), endpoint(f"/{name}", owner=webhooks.TENANT)
                endpoint(f"/{name}/acme", owner="acme")
                assert webhooks.endpoints_of("a").count() == 1
                place(n=name), place(n=name, topic="plan.changed"), place("", n="nobody")
        place(n="none"), place(n="nobody", topic="plan.changed")
        send()
    received = sorted((each.path, each.data["n"]) for each in receiver.requests)
    assert received == [
        *(("/acme", "acme"), ("/acme/a", "acme"), ("/beta", "beta"), ("/beta/a", "beta")),
        ("/none/a", "none"),
    ]
    disabled = OutboxMessage.objects.get(topic="webhook-endpoint.disabled")
    assert disabled.headers == {"outbox-tenant": "beta"}


def test_a_tenant_cannot_use_the_endpoint_of_another(endpoint, settings):
    settings.OUTBOX_TENANTS = HOOK
    with tenant("acme"):
        theirs = endpoint()
    calls = [
        *(webhooks.send_test_event, webhooks.retry_now, webhooks.replay_events, webhooks.events_of),
        *(webhooks.pause_endpoint, webhooks.disable_endpoint, webhooks.resume_endpoint),
        *(webhooks.rotate_secret, webhooks.delete_endpoint),
        lambda each: webhooks.update_endpoint(each, description="changed"),
        lambda each: webhooks.resend_event(each, "0" * 32),
    ]
    for call in calls:
        with tenant("beta"), pytest.raises(ValidationError, match="active tenant"):
            call(theirs)
    assert webhooks.pause_endpoint(theirs)
    settings.OUTBOX_OPERATOR_TENANTS = ["beta"]
    with tenant("beta"):
        assert webhooks.resume_endpoint(theirs)


@pytest.mark.parametrize("owner", ["account", "/missing", "/email", "", None])
def test_the_owner_of_an_event_type_must_be_a_plaintext_field(owner):
    with pytest.raises(InvalidEventType):
        webhooks.webhook_event(owner=owner)(find_event_type("person.added", 1).definition)


def test_only_an_event_type_can_opt_in():
    with pytest.raises(TypeError):
        webhooks.webhook_event(owner="/account")(type("Plain", (), {}))


def ids(messages):
    return sorted({each.id.removeprefix("django_outbox_webhooks.") for each in messages})


def test_the_checks_find_what_would_keep_webhooks_from_being_sent(
    configure, settings, outbox_settings
):
    assert (ids(check_setup()), ids(check_sending()), ids(check_address_policy())) == (
        [],
        [],
        ["W003"],
    )
    configure(ALLOW_HTTP=False, ALLOWED_NETWORKS=[])
    outbox_settings(ROUTES=[("order.*", {})])
    settings.DATABASE_ROUTERS = [
        type("Router", (), {"allow_migrate": lambda _, db, app, **kw: app == "django_outbox"})()
    ]
    with event_types(with_tenant=True):
        assert ids(check_sending()) == ["E003", "E004", "E005", "W002"]
        assert check_address_policy() == []


@pytest.mark.parametrize(
    "keys",
    [
        {"TIMEOUT": 0},
        {"TIMEOUTS": 1},
        {"RETRY_DELAYS": []},
        {"ALLOWED_NETWORKS": "127.0.0.1"},
        {"ALLOWED_NETWORKS": ["localhost"]},
        {"PROXY": "socks5://user:private@127.0.0.1"},
        {"USER_AGENT": "a\r\nb"},
    ],
)
def test_an_invalid_setting_is_named(configure, keys):
    configure(**keys)
    [error] = check_setup()
    assert repr(*keys) in error.msg
    assert "private" not in str(error)


@pytest.mark.thorough
def test_only_the_sender_needs_aiohttp():
    script = """
import sys, django
sys.modules["aiohttp"] = sys.modules["yarl"] = None
django.setup()
from django.core.management import CommandError, call_command
from django_outbox.webhooks import *
try:
    call_command("outbox_webhooks", "--once", skip_checks=True)
except CommandError as error:
    print(error)
"""
    ran = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert "pip install aiohttp" in ran.stdout
