"""Every command, page, act, check, health view and metric of one small project, once.

``python -m tests.projects.tour`` with the variable ``PROJECT`` (settings.py). Whatever the settings are,
the same is expected of it; it ends with a traceback where something else happens.
"""

from __future__ import annotations

import io
import json
import re
import sys
import tempfile
import traceback
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import django

django.setup()

from django.conf import settings  # noqa: E402 - after the setup, as all below
from django.contrib.admin.models import LogEntry  # noqa: E402
from django.contrib.auth import get_user_model  # noqa: E402
from django.contrib.auth.models import Permission  # noqa: E402
from django.core.management import CommandError, call_command  # noqa: E402
from django.db import connections, transaction  # noqa: E402
from django.test import Client  # noqa: E402
from django.test.utils import (  # noqa: E402
    setup_databases,
    setup_test_environment,
    teardown_databases,
)
from django.urls import reverse  # noqa: E402
from django.utils import timezone  # noqa: E402
from prometheus_client import REGISTRY  # noqa: E402

from django_outbox import Event, enqueue  # noqa: E402
from django_outbox.databases.clock import DatabaseNow  # noqa: E402
from django_outbox.models import (  # noqa: E402
    AggregateCursor,
    CallState,
    ExternalCall,
    OutboxMessage,
    ProcessedMessage,
    RelayProcess,
    Status,
    StoredResponse,
)
from tests.projects.settings import database  # noqa: E402
from tests.testapp.models import LedgerEntry  # noqa: E402

ALIAS: str = settings.OUTBOX_ALIAS
HOUR = timedelta(hours=1)


#: What was otherwise than expected: one run tells all of it.
wrong: list[str] = []


def run(name: str, *arguments: str) -> str:
    """What a command says. A ``CommandError`` belongs to it, a traceback does not."""
    out, err = io.StringIO(), io.StringIO()
    try:
        call_command(name, *arguments, stdout=out, stderr=err)
    except CommandError as error:
        err.write(str(error))
    except Exception:
        wrong.append(f"{name} {' '.join(arguments)}\n{traceback.format_exc()}")
    return out.getvalue() + err.getvalue()


def expect(pattern: str, text: str) -> None:
    if not re.search(pattern, text):
        begin = max(text.find('id="content'), 0)
        wrong.append(f"{pattern!r} is not in:\n{text[begin : begin + 3_000]}")


def equal(found: Any, expected: Any) -> None:
    if found != expected:
        wrong.append(f"{found!r} where {expected!r} was expected")


def stored(status: str, age: timedelta = timedelta(0), **columns: Any) -> OutboxMessage:
    """A message of that age, by the database's clock."""
    if status == Status.PUBLISHED:
        columns["published_at"] = DatabaseNow() - age
    if status == Status.DEAD:
        columns |= {"attempts": 10, "last_error": "no queue is bound"}
    columns = {"topic": "invoice.issued", "payload": {"n": 1}, **columns}
    messages = OutboxMessage.objects.using(ALIAS)
    row = messages.create(
        message_id=uuid.uuid4(),
        status=status,
        created_at=DatabaseNow() - age,
        available_at=DatabaseNow() - age,
        **columns,
    )
    return messages.get(pk=row.pk)


def statuses() -> list[str]:
    messages = OutboxMessage.objects.using(ALIAS).order_by("id")
    return list(messages.values_list("status", flat=True))


def typed(moment: Any) -> str:
    """A time as somebody reads it off the clock on the wall and types it."""
    local = timezone.localtime(moment) if timezone.is_aware(moment) else moment
    return f"{local:%Y-%m-%dT%H:%M:%S}"


def tour_the_commands() -> None:
    with transaction.atomic(using=ALIAS):
        enqueue("invoice.issued", {"n": 1}, aggregate=("invoice", "7"))
    expect("published 1", run("outbox_relay", "--once"))
    equal(statuses(), ["published"])
    old = stored(Status.DEAD, 3 * HOUR)
    stored(Status.DEAD, HOUR)
    between = typed(old.created_at + HOUR)
    expect(
        r"Would requeue 1 message \(dead, since",
        run("outbox_requeue", "--since", between, "--dry-run"),
    )
    expect(r"Requeued 1 message \(dead, since", run("outbox_requeue", "--since", between))
    equal(statuses(), ["published", "dead", "pending"])
    expect(
        r"Discarded 1 message \(dead, until",
        run("outbox_discard", "--until", between, "--reason", "x"),
    )
    equal(statuses(), ["published", "discarded", "pending"])
    expect("Would replay 1 message", run("outbox_replay", "--since", "1h", "--dry-run"))
    expect("Replayed 1 message", run("outbox_replay", "--since", "1h"))
    stored(Status.PENDING, HOUR)
    said = run("outbox_stats")
    expect(r"in outbox     3 due", said)
    expect(r"oldest due    1 h( \d+ min)? ago", said)
    stats = json.loads(run("outbox_stats", "--json"))
    equal(abs(datetime.fromisoformat(stats["taken_at"]) - datetime.now(UTC)) < HOUR, True)
    equal(stats["counts"]["discarded"]["number"], 1)
    equal(round(stats["oldest_due_seconds"] / 3_600, 1), 1.0)
    expect(r"5 min.*\s*\[too_old\]", run("outbox_stats", "--max-age", "5m"))
    expect("published 3", run("outbox_relay", "--once"))
    stored(Status.PUBLISHED, timedelta(days=31))
    stored(Status.PUBLISHED, timedelta(days=29))
    expect("Due: 1 published, 0 discarded", run("outbox_prune", "--dry-run"))
    expect("Deleted: 1 published, 0 discarded", run("outbox_prune"))
    tour_import_and_calls()
    expect("OUTBOX|exchange", run("outbox_topology", "--dry-run"))
    expect('"asyncapi": "3', run("outbox_asyncapi"))
    with tempfile.TemporaryDirectory() as folder:
        path = str(Path(folder, "event-types.json"))
        expect("topics", run("outbox_schema", "write", "--snapshot", path))
        expect("No breaking change", run("outbox_schema", "check", "--snapshot", path))
    checked = run("check", "--deploy", "--database", ALIAS)
    equal(re.findall(r"\(django_outbox.E.*", checked), [])


def legacy_rows() -> Any:
    return LedgerEntry.objects.all()


def legacy_event(entry: LedgerEntry) -> Event:
    return Event("invoice.issued", {"amount": entry.amount})


def tour_import_and_calls() -> None:
    LedgerEntry.objects.create(account="waits", reference="A-1")
    said = run("outbox_import", "__main__.legacy_rows", "__main__.legacy_event")
    equal(said, "Imported 1 rows of testapp.LedgerEntry.\n")
    call = {"consumer": "mail", "message_id": uuid.uuid4(), "state": CallState.UNKNOWN}
    ExternalCall.objects.using(ALIAS).create(**call)
    expect(f"{call['message_id']}  mail", run("outbox_calls"))
    expect("Resolved: 1", run("outbox_calls", "--consumer", "mail", "--no-effect"))


def fill_every_table() -> None:
    later, message = timezone.now() + HOUR, {"message_id": uuid.uuid4()}
    lease = {"lease_token": uuid.uuid4(), "lease_expires_at": later, "attempts": 1}
    stored(Status.PENDING, topic="a.flying", **lease)
    stored(Status.PENDING, topic="a.retrying", attempts=1, last_error="nack")
    stored(Status.DEAD, 2 * HOUR, topic="a.dead", aggregate_type="invoice", aggregate_id="7")
    RelayProcess.objects.using(ALIAS).create(name="host:1")
    ProcessedMessage.objects.using(ALIAS).create(consumer="ledger", **message)
    AggregateCursor.objects.using(ALIAS).create(
        consumer="ledger", aggregate_type="invoice", aggregate_id="7", sequence=3
    )
    ExternalCall.objects.using(ALIAS).create(consumer="ledger", state=CallState.UNKNOWN, **message)
    StoredResponse.objects.using(ALIAS).create(
        key_digest="k", fingerprint="f", method="POST", expires_at=later
    )


def log_in() -> Client:
    users = get_user_model()
    somebody = users(**{users.USERNAME_FIELD: "ayse@example.com"}, is_staff=True)
    somebody.set_password("x")
    somebody.save(using="default")
    somebody.user_permissions.set(
        Permission.objects.using("default").filter(
            content_type__app_label__startswith="django_outbox"
        )
    )
    client = Client()
    client.force_login(somebody)
    return client


def tour_the_admin(client: Client) -> None:
    site = settings.SITE

    def address(name: str, *arguments: Any) -> str:
        return reverse(f"admin:{name}", args=arguments, current_app=site)

    def page(path: str, **form: Any) -> str:
        try:
            answer = client.post(path, form, follow=True) if form else client.get(path, follow=True)
        except Exception:
            wrong.append(f"{path} {form}\n{traceback.format_exc()}")
            return ""
        if answer.status_code != 200:
            wrong.append(f"{path} {form}: {answer.status_code}")
        return str(answer.content.decode())

    page(address("index"))
    messages = address("django_outbox_outboxmessage_changelist")
    expect("a.dead", page(messages))
    states = [
        "ready",
        "scheduled",
        "retrying",
        "in_flight",
        "blocked",
        "other_kind",
        "dead",
        "published",
        "discarded",
    ]
    for state in states:
        page(f"{messages}?state={state}")
    dead = OutboxMessage.objects.using(ALIAS).dead().get()
    since, until = typed(dead.created_at - HOUR), typed(dead.created_at + HOUR)
    found = page(f"{messages}?state=dead&since={since}&until={until}&topic=a.*")
    expect("a.dead", found)
    expect(f'value="{since[:16]}', found)
    equal("a.dead" in page(f"{messages}?state=dead&until={since}"), False)
    expect("a.dead", page(f"{messages}search/", text="invoice:7"))
    expect("a.dead", page(f"{messages}search/", text=str(dead.message_id)))
    for message in OutboxMessage.objects.using(ALIAS).all():
        expect(str(message.message_id), page(f"{messages}{message.pk}/change/"))
    expect("host:1", page(f"{messages}dashboard/"))
    page(f"{messages}dashboard/panel/")
    page(f"{messages}{dead.pk}/reveal/", x="1")

    form = {"filters": f"?state=dead&since={since}&until={until}"}
    asked = page(f"{messages}act/requeue/", **form)
    hidden = dict(re.findall(r'<input type="hidden" name="(\w+)" value="([^"]*)"', asked))
    hidden = {name: value.replace("&amp;", "&") for name, value in hidden.items()}
    page(f"{messages}act/requeue/", **hidden, reason="the queue is bound")
    equal(OutboxMessage.objects.using(ALIAS).dead().exists(), False)
    for act, message in (
        ("discard", dead),
        ("replay", OutboxMessage.objects.using(ALIAS).published().first()),
    ):
        chosen = {"_selected_action": str(message.pk), "confirmed": "1", "reason": "never mind"}
        page(f"{messages}act/{act}/", **chosen)
    equal(LogEntry.objects.using("default").count(), 4)
    equal(OutboxMessage.objects.using(ALIAS).discarded().count(), 2)
    expect("never mind", page(f"{messages}{dead.pk}/change/"))

    for model, shown in (
        ("relayprocess", "host:1"),
        ("processedmessage", "ledger"),
        ("externalcall", "ledger"),
        ("aggregatecursor", "ledger"),
        ("storedresponse", "POST"),
    ):
        found = page(address(f"django_outbox_{model}_changelist"))
        expect(shown, found)
        row = re.search(rf'href="([^"]*/{model}/\d+/change/[^"]*)"', found)
        equal(row is None, False)
        if row is not None:
            expect(shown, page(row[1]))
    call = ExternalCall.objects.using(ALIAS).create(
        consumer="mail", message_id=uuid.uuid4(), state=CallState.UNKNOWN
    )
    answer = {"_selected_action": str(call.pk), "confirmed": "1", "effect": "no", "reason": "asked"}
    page(address("django_outbox_externalcall_resolve"), **answer)
    equal(ExternalCall.objects.using(ALIAS).get(pk=call.pk).state, CallState.FAILED)
    page(address("django_outbox_encryption_keyfingerprint_changelist"))


def tour_the_probes(client: Client) -> None:
    RelayProcess.objects.using(ALIAS).update(seen_at=DatabaseNow())  # however long the pages took
    health = client.get("/health/").json()
    codes = {trouble["code"] for trouble in health["troubles"]}
    equal(codes & {"database", "no_relay"}, set())
    equal((health["stats"] or {}).get("calls_unresolved", {}).get("number"), 1)
    equal(REGISTRY.get_sample_value("django_outbox_database_up"), 1)
    equal(REGISTRY.get_sample_value("django_outbox_messages", {"state": "discarded"}), 2)


def tour_without_autocommit() -> None:
    """Nothing would ever be committed: what writes says so, and what reads works."""
    dead = stored(Status.DEAD)
    browser = log_in()
    connections[ALIAS].close()
    connections[ALIAS].settings_dict["AUTOCOMMIT"] = False
    expect(r"django_outbox\.E016", run("check"))
    for name, *arguments in (
        ("outbox_relay", "--once"),
        ("outbox_requeue", "--all"),
        ("outbox_discard", "--all"),
        ("outbox_prune",),
    ):
        expect("AUTOCOMMIT", run(name, *arguments))
    expect("Would requeue 1 message", run("outbox_requeue", "--all", "--dry-run"))
    expect(" 1 dead", run("outbox_stats"))
    messages = "/admin/django_outbox/outboxmessage/"
    expect("invoice.issued", browser.get(f"{messages}?state=dead").content.decode())
    form = {"_selected_action": str(dead.pk), "confirmed": "1", "reason": "again"}
    answer = browser.post(f"{messages}act/requeue/", form, follow=True)
    expect("AUTOCOMMIT", answer.content.decode())
    equal(browser.get("/health/").status_code, 503)
    connections[ALIAS].close()
    connections[ALIAS].settings_dict["AUTOCOMMIT"] = True


def leave_the_pooler() -> None:
    """It keeps sessions for the next client, and no database can be dropped that has one."""
    connection = connections[ALIAS]
    direct = database("default")
    connection.settings_dict |= {"HOST": direct["HOST"], "PORT": direct["PORT"]}
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
            " WHERE datname = current_database() AND pid <> pg_backend_pid()"
        )
    connection.close()


@contextmanager
def databases() -> Iterator[None]:
    setup_test_environment()
    made = setup_databases(verbosity=0, interactive=False)
    try:
        yield
    finally:
        connections.close_all()
        for connection in connections.all():
            if getattr(connection, "pool", None):
                connection.close_pool()
        if settings.PROJECT == "a pooler":
            leave_the_pooler()
        teardown_databases(made, verbosity=0)


if __name__ == "__main__":
    with databases():
        if settings.PROJECT == "autocommit off":
            tour_without_autocommit()
        else:
            tour_the_commands()
            fill_every_table()
            somebody = log_in()
            tour_the_admin(somebody)
            tour_the_probes(somebody)
    sys.exit("\n\n".join(wrong) or 0)
