"""How every command, admin page and public function that works on many rows grows with the tables.

    python -m tests.benchmarks.bench_sizes [--sizes 5000 50000] [--only REGEX] [--skip REGEX] [--verbose]

``TEST_DEFAULT_DATABASE`` chooses PostgreSQL or MariaDB. ``sizes_project.py`` says what the tables contain. For each
operation and size, a row of Markdown has the milliseconds by the clock, the processor time of this process and of the
server's session, the statements, and what the server has read: pages on PostgreSQL, and rows on MariaDB. The server's
time is right only if it runs on this Linux machine, outside a container. A quick operation that changes nothing runs
twice, and its faster round counts. Each one is interrupted after ``--limit`` seconds.

Pages should not grow at all, and actions no faster than their rows. Other benchmarks cover the brokers, the sender of
webhooks and the pages of tasks.
"""

from __future__ import annotations

import argparse
import logging
import os
import re
import shlex
import signal
import tempfile
import time
from collections import Counter
from contextlib import contextmanager
from functools import partial
from io import StringIO
from pathlib import Path
from typing import NamedTuple

import django

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.settings")
django.setup()

from django.contrib.auth.models import User
from django.core.management import CommandError, call_command
from django.db import Error as DatabaseError
from django.db import connection, connections, transaction
from django.test import Client, RequestFactory, override_settings
from django.test.utils import setup_databases, setup_test_environment, teardown_databases

from django_outbox import Event, cancel, enqueue_many, mail, webhooks
from django_outbox.contrib.health.views import HealthView
from django_outbox.contrib.prometheus import OutboxCollector
from django_outbox.encryption import search_encrypted
from django_outbox.models import Delivery, OutboxMessage
from django_outbox.operations.requeue import requeue
from django_outbox.webhooks.models import Endpoint
from tests.benchmarks import sizes_project as project
from tests.benchmarks.sizes_project import Buyer
from tests.integration.encryption.conftest import entry
from tests.support.costs import execute, read_so_far
from tests.support.stored_deliveries import consumer, deployed

ADMIN = "/admin/django_outbox"
LIST = f"{ADMIN}/outboxmessage/"
BILLING = {"kind": "consumer", "name": "billing", "everything": "1"}
#: The columns that requeues, discards, replays and pauses change.
STATE = {
    project.MESSAGES: "status attempts is_paused published_at discarded_at replayed_at",
    project.DELIVERIES: "status attempts is_paused finished_at may_unblock last_cause succeeded_at",
}

client = Client()


def command(line):
    call_command(*shlex.split(line), stdout=StringIO(), stderr=StringIO())


def get(address):
    answer = client.get(address, follow=True)
    assert answer.status_code == 200, answer.status_code


def post(address, form):
    answer = client.post(address, form, follow=True)
    assert answer.status_code == 200, answer.status_code
    return answer


def confirmed(address, form):
    """Open an action's preview, and return a function that confirms it and does all of its steps."""
    fields = dict(post(address, form).context["chosen"].fields())

    def act():
        answer = client.post(address, {**fields, "confirmed": "1", "reason": "benchmark"})
        following = answer["Location"]
        while "/progress/" in following:
            if client.post(following, {"script": "1"}).json()["is_over"]:
                break

    return act


def commands(*lines):
    for line in lines:
        yield re.sub(r"[\w-]{36}", "ID", line.removesuffix(" --reason x")), partial(command, line)


def reading():
    """Yield the name and the function of each operation that changes nothing."""
    dead = Delivery.objects.dead().filter(destination__name="billing").latest("id")
    message = OutboxMessage.objects.get(message_id=dead.message_id)
    short_id = str(message.message_id)[-8:]
    endpoint = Endpoint.objects.get()
    buyer = Buyer.objects.only("uid").latest("id")
    yield from commands(
        "outbox_stats",
        "outbox_stats --json",
        f"outbox_stats --id {message.message_id}",
        "outbox_dead_letters",
        "outbox_dead_letters --queue consumer:billing --error Key",
        "outbox_calls",
        "outbox_consumers",
        "outbox_consumers --reset-sequences search --dry-run",
        "outbox_requeue --all --dry-run",
        "outbox_discard --all --dry-run",
        "outbox_discard --status pending --topic invoice.* --dry-run",
        "outbox_discard --consumer billing --status pending --all --dry-run",
        "outbox_replay --since 3h --dry-run",
        "outbox_prune --dry-run",
        f"outbox_export buyer:{buyer.uid}",
        f"outbox_erase buyer:{buyer.uid} --dry-run",
        "outbox_keys status",
    )
    yield "health view", lambda: HealthView.as_view()(RequestFactory().get("/"))
    yield "metrics", lambda: list(OutboxCollector().collect())
    yield "find_mail()", lambda: list(mail.find_mail("ada@example.invalid"))
    yield "events_of(), first 50", lambda: list(webhooks.events_of(endpoint)[:50])
    yield "orphaned_endpoints()", webhooks.orphaned_endpoints
    yield "search_encrypted()", lambda: list(search_encrypted(Buyer.objects.all(), ["name"], "76"))

    states = "ready blocked dead waiting handled published discarded"
    lists = "due blocked dead handled"
    for path in (
        *["dashboard/", "dashboard/panel/", "consumers/", "running-times/", "dead-letters/"],
        *[f"consumers/consumer/?name=billing&state={state}" for state in lists.split()],
        *[f"?state={state}" for state in states.split()],
        *["?topic=stock.*", "?topic=absent", "?error=absent", "?source=/warehouse"],
        *["?aggregate=invoice:76", "?correlation=request-76"],
    ):
        yield f"page {path}", partial(get, LIST + path)
    for path in (
        *["outboxmessage/", "pause/", "pause/new/", "destination/", "processedmessage/"],
        *["processedmessage/?consumer=billing", "externalcall/", "externalcall/?state=all"],
        *["storedresponse/", "aggregatecursor/", "aggregatecursor/?q=76", "auditentry/"],
    ):
        yield f"page {path}", partial(get, f"{ADMIN}/{path}")
    hooks = f"{ADMIN}_webhooks"
    for name, address in {
        "of a message": f"{LIST}{message.pk}/change/",
        "inbox, search for an id": f"{ADMIN}/processedmessage/?q={message.message_id}",
        "remove a consumer": f"{ADMIN}/destination/{dead.destination_id}/remove/",
        "encryption keys": f"{ADMIN}_encryption/keyfingerprint/",
        "endpoints": f"{hooks}/endpoint/",
        "of an endpoint": f"{hooks}/endpoint/{endpoint.pk}/change/",
        "events of an endpoint": f"{hooks}/endpoint/{endpoint.pk}/events/",
        "delete an endpoint": f"{hooks}/endpoint/{endpoint.pk}/delete/",
        "webhook attempts": f"{hooks}/attempt/",
        "encrypted model, last": f"/admin/encryptionapp/buyer/?p={Buyer.objects.count() // 100}",
    }.items():
        yield f"page {name}", partial(get, address)
    for name, text in {"id": message.message_id, "short id": short_id, "aggregate": "76"}.items():
        yield f"search {name}", partial(post, f"{LIST}search/", {"text": text})
    yield "search without a match", partial(post, f"{LIST}search/", {"text": "absent"})
    yield "search payloads", partial(post, f"{LIST}search/payloads/", {"text": "absent"})
    for name, address, form in admin_actions():
        yield f"preview {name}", partial(post, address, form)


def admin_actions():
    for action, filters in [
        ("requeue", "?state=dead"),
        ("discard", "?state=dead"),
        ("discard", "?state=waiting"),
        ("replay", "?state=published&topic=buyer.*"),
    ]:
        yield f"{action} {filters}", f"{LIST}act/{action}/", {"filters": filters}
    for action, state in [("requeue", "dead"), ("discard", "dead"), ("discard", "blocked")]:
        form = {**BILLING, "state": state}
        yield f"{action} a consumer's {state}", f"{LIST}deliveries/{action}/", form


def changing(size):
    """Yield the operations that change rows. Each begins with the states that the rows had at first."""
    for name, address, form in admin_actions():
        yield f"admin {name}", partial(confirmed, address, form), True
    endpoint = Endpoint.objects.get()
    due = OutboxMessage.objects.pending().latest("id")
    dead_ids = list(Delivery.objects.dead().values_list("message_id", flat=True)[: size // 50])
    for name, function in [
        *commands(
            "outbox_requeue --all",
            "outbox_requeue --consumer billing --all",
            "outbox_discard --all --reason x",
            "outbox_discard --status pending --topic invoice.* --reason x",
            "outbox_discard --consumer billing --status pending --all --reason x",
            "outbox_dead_letters --requeue --all",
            "outbox_dead_letters --discard --all --reason x",
            "outbox_replay --since 3h --consumer search --force",
        ),
        ("requeue(queryset)", lambda: requeue(OutboxMessage.objects.dead())),
        ("requeue(ids)", lambda: requeue(dead_ids)),
        ("cancel()", lambda: cancel(due)),
        ("retry_now()", lambda: webhooks.retry_now(endpoint)),
        ("replay_events()", lambda: webhooks.replay_events(endpoint, include_delivered=True)),
        ("disable_endpoint()", lambda: webhooks.disable_endpoint(endpoint)),
    ]:
        yield name, function, False
    yield "outbox_requeue --status discarded --all", prepare_restore, True


def prepare_restore():
    command("outbox_discard --status pending --topic invoice.* --reason x")
    analyze()
    return partial(command, "outbox_requeue --status discarded --all")


def final(size, directory):
    """Yield the operations that cannot be undone, in an order in which each still finds its rows."""
    buyer = Buyer.objects.only("uid").latest("id")
    events = (Event("legacy.imported", {"n": n}) for n in range(size // 10))
    functions = f"{project.__name__}.legacy_rows {project.__name__}.legacy_event"
    yield from commands(
        "outbox_pause --topic invoice.* --reason x",
        "outbox_relay --once --topics invoice.*",
        "outbox_resume --topic invoice.* --reason x",
        "outbox_relay --once",
        "outbox_consume --once --max-messages 100",
        "outbox_calls --consumer billing --no-effect --requeue --reason x",
        f"outbox_erase buyer:{buyer.uid} --no-input",
        "outbox_erase --again --no-input",
    )
    yield "outbox_import", partial(command, f"outbox_import {functions}")
    yield "enqueue_many()", transaction.atomic(lambda: enqueue_many(events, returning="count"))
    yield "forget_recipient()", lambda: mail.forget_recipient("ada@example.invalid")
    rotated = project.encryption(f"{entry('s2')} {entry('s1', 'retired')}")
    with override_settings(OUTBOX_ENCRYPTION=rotated):
        yield from commands("outbox_reencrypt")
        yield "outbox_keys dump", partial(command, f"outbox_keys dump {directory}/dump{size}")
    plaintext = {**rotated, "WRITE_PLAINTEXT": ["encryptionapp.buyer.note"]}
    with override_settings(OUTBOX_ENCRYPTION=plaintext):
        yield from commands("outbox_decrypt encryptionapp.buyer.note")
    yield from commands("outbox_prune", "outbox_consumers --reset-sequences search")
    yield "retire_endpoints()", lambda: webhooks.retire_endpoints("7")
    yield "delete_endpoint()", lambda: webhooks.delete_endpoint(Endpoint.objects.get())
    with deployed(consumer("renamed", "invoice.#", "stock.#")):
        yield from commands(
            "outbox_consumers --merge billing --into renamed",
            "outbox_consumers --remove search --delete-deliveries",
        )


def analyze():
    tables = [each for each in connection.introspection.table_names() if "outbox" in each]
    verb = "VACUUM ANALYZE" if connection.vendor == "postgresql" else "ANALYZE TABLE"
    execute(f"{verb} {', '.join(tables)}, {Buyer._meta.db_table}")


def save_states():
    for table, columns in STATE.items():
        execute(f"DROP TABLE IF EXISTS saved_{table}")
        names = ", ".join(columns.split())
        execute(f"CREATE TABLE saved_{table} AS SELECT id AS saved_id, {names} FROM {table}")
        execute(f"ALTER TABLE saved_{table} ADD PRIMARY KEY (saved_id)")


def restore_states():
    for table, columns in STATE.items():
        joined = f"saved_id = id AND saved.status <> {table}.status"
        if connection.vendor == "postgresql":
            values = ", ".join(f"{name} = saved.{name}" for name in columns.split())
            execute(f"UPDATE {table} SET {values} FROM saved_{table} AS saved WHERE {joined}")
        else:
            values = ", ".join(f"{table}.{name} = saved.{name}" for name in columns.split())
            execute(f"UPDATE {table}, saved_{table} AS saved SET {values} WHERE {joined}")
    analyze()


class TooSlow(KeyboardInterrupt):
    """Ends an operation as Ctrl-C would."""


@contextmanager
def limited(seconds):
    def interrupt(*_):
        raise TooSlow

    signal.signal(signal.SIGALRM, interrupt)
    signal.alarm(seconds)
    try:
        yield
    finally:
        signal.alarm(0)


class Result(NamedTuple):
    seconds: float
    own_seconds: float
    server_seconds: float
    reads: int
    counts: Counter
    """How often each statement has run."""
    times: Counter
    """For how many seconds each statement has run."""


def server_seconds():
    """Return the processor time of the process or thread that serves this connection."""
    query = "SELECT pg_backend_pid()"
    if connection.vendor == "mysql":
        query = "SELECT tid FROM information_schema.processlist WHERE id = CONNECTION_ID()"
    path = Path(f"/proc/{execute(query)[0][0]}/schedstat")
    return int(path.read_text().split()[0]) / 1e9 if path.exists() else 0


def run(function, limit):
    counts, times = Counter(), Counter()

    def record(execute, sql, *others):
        shape = str(sql)[:1500].partition("%s, %s, %s")[0]
        began = time.perf_counter()
        try:
            return execute(sql, *others)
        finally:
            counts[shape] += 1
            times[shape] += time.perf_counter() - began

    if connection.vendor == "mysql":  # It would go on with a statement after the client has left.
        execute(f"SET SESSION max_statement_time = {limit}")
    reads, server = read_so_far(), server_seconds()
    clock, own = time.perf_counter(), time.process_time()
    try:
        with limited(limit), connection.execute_wrapper(record):
            function()
    except TooSlow, CommandError, DatabaseError:  # The interruption may turn into another error.
        if time.perf_counter() - clock < limit:
            raise
        connection.close()
    clock, own = time.perf_counter() - clock, time.process_time() - own
    # If the connection has changed, the server's figures are unknown.
    server = max(server_seconds() - server, 0)
    return Result(clock, own, server, max(read_so_far() - reads, 0), counts, times)


def report(name, size, results, options):
    best = min(results, key=lambda result: result.seconds)
    figures = (size, *(1000 * each for each in best[:3]), best.counts.total(), best.reads)
    print(f"| {name} | {' | '.join(f'{each:.0f}' for each in figures)} |", flush=True)
    for sql, taken in best.times.most_common(4 * options.verbose):
        short = re.sub(r'["`]|django_outbox_', "", " ".join(sql.split()))
        print(f"    {taken * 1000:.0f} ms, {best.counts[sql]} times: {short}")


def measure(size, directory, options):
    def is_wanted(name):
        return re.search(options.only, name) and not re.search(options.skip, f"{name} {size}")

    client.force_login(User.objects.create_superuser("operator"))
    project.fill_tables(size)
    save_states()
    analyze()
    for name, function in reading():
        if is_wanted(name):
            results = [run(function, options.limit)]
            if results[0].seconds < 1:
                results.append(run(function, options.limit))
            report(name, size, results, options)
    for name, function, is_prepared in changing(size):
        if is_wanted(name):
            result = run(function() if is_prepared else function, options.limit)
            report(name, size, [result], options)
            restore_states()
    for name, function in final(size, directory):
        if is_wanted(name):
            report(name, size, [run(function, options.limit)], options)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sizes", type=int, nargs="+", default=[5_000, 50_000])
    parser.add_argument("--only", default="", help="Run the operations whose names match.")
    parser.add_argument("--skip", default="^$", help='Leave out matches of "NAME SIZE".')
    parser.add_argument("--limit", type=int, default=30)
    parser.add_argument("--verbose", action="store_true", help="Print the slowest statements.")
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    setup_test_environment()
    aliases = {connection.vendor, "default"}
    made = setup_databases(verbosity=0, interactive=False, aliases=aliases, serialized_aliases=())
    try:
        with connection.schema_editor() as editor:
            editor.create_model(Buyer)
        print("| operation | messages | ms | own ms | server ms | statements | reads |")
        print("| --- " * 7 + "|")
        for size in options.sizes:
            command("flush --no-input")
            with (
                tempfile.TemporaryDirectory() as directory,
                override_settings(**project.project_settings(directory)),
                deployed(*project.CONSUMERS),
            ):
                measure(size, directory, options)
    finally:
        connections.close_all()
        teardown_databases(made, verbosity=0)


if __name__ == "__main__":
    main()
