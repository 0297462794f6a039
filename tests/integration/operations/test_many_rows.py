"""The statements of actions on many rows. ``bench_sizes`` measures what they cost."""

import re
from collections import Counter
from io import StringIO

import pytest
from django.contrib.auth.models import User
from django.core.management import call_command
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_outbox.databases.rows import ROWS_PER_STATEMENT
from django_outbox.models import Delivery, Destination, OutboxMessage, ProcessedMessage
from django_outbox.operations.prune import prune
from tests.support.bulk_rows import fill
from tests.support.costs import execute
from tests.support.databases import on_postgresql, on_postgresql_and_mysql
from tests.support.plans import explained
from tests.support.stored_deliveries import PUBLISHERS, consumer, deployed

OLD = "'2020-01-01 00:00:00'"


@pytest.fixture(autouse=True)
def billing(database, outbox_settings):
    outbox_settings(PUBLISHERS=PUBLISHERS)
    with deployed(consumer("billing", "invoice.#")):
        yield


def handled(count):
    """Write old messages that ``billing`` has handled."""
    fill(count, status="'published'", published_at=OLD)
    execute(
        "INSERT INTO django_outbox_delivery (destination_id, message_id, topic, status, finished_at)"
        " SELECT %s, message_id, topic, 'done', published_at FROM django_outbox_outboxmessage",
        Destination.objects.get(name="billing").pk,
    )
    execute(
        "INSERT INTO django_outbox_processedmessage (consumer, message_id, processed_at)"
        " SELECT 'billing', message_id, published_at FROM django_outbox_outboxmessage"
    )


def command(line):
    output = StringIO()
    call_command(*line.split(), stdout=output)
    return output.getvalue()


@on_postgresql
def test_a_merge_does_not_join_the_rows_of_the_two_names(monkeypatch):
    """The statistics say that the new name has none, so the join would be a nested loop over both."""
    monkeypatch.setitem(connection.settings_dict, "DISABLE_SERVER_SIDE_CURSORS", True)
    handled(20)
    with deployed(consumer("ledger", "invoice.#")), explained() as statements:
        command("outbox_consumers --merge billing --into ledger")
    plans = "\n".join(each.plan for each in statements)
    assert "django_outbox_processedmessage" in plans
    assert "Anti Join" not in plans
    assert ProcessedMessage.objects.filter(consumer="ledger").count() == 20
    assert Delivery.objects.filter(destination__name="ledger").count() == 20


@on_postgresql_and_mysql
@pytest.mark.parametrize("action", ["--remove billing", "--merge billing --into ledger"])
def test_a_consumers_rows_are_not_sorted_again_for_each_chunk(action):
    handled(ROWS_PER_STATEMENT + 1)
    with deployed(consumer("ledger", "invoice.#")), CaptureQueriesContext(connection) as queries:
        command(f"outbox_consumers {action}")
    assert not Delivery.objects.filter(destination__name="billing").exists()
    continued = [
        re.search(r"FROM (\w+) .*\.id > [1-9]", _unquoted(each["sql"])) for each in queries
    ]
    # One query for each table finds that no further row has arrived.
    assert set(Counter(each[1] for each in continued if each).values()) == {1}


@on_postgresql
def test_the_admin_gives_no_statement_two_lists_of_deliveries(client):
    """PostgreSQL 15 would search the index once for each pair of ids, and compile the statement."""
    handled(3)
    Delivery.objects.update(status="dead")
    client.force_login(User.objects.create_superuser("operator"))
    address = "/admin/django_outbox/outboxmessage/act/discard/"
    page = client.post(address, {"filters": "?state=dead"})
    form = {**dict(page.context["chosen"].fields()), "confirmed": "1", "reason": "Obsolete"}
    with explained() as statements:
        client.post(address, form)
    assert Delivery.objects.discarded().count() == 3
    assert max(each.sql.count('"django_outbox_delivery"."id" IN (') for each in statements) == 1


@on_postgresql
@pytest.mark.parametrize("scope", ["", "--consumer billing --dry-run", "--consumer billing"])
def test_a_command_reads_a_backlog_without_compiling_the_query(scope):
    """With a backlog of 10,000, JIT takes ten times as long as the query."""
    handled(3)
    Delivery.objects.update(status="pending")
    settings = set()

    def note_setting(run, sql, *others):
        is_of_backlog = re.search(r"delivery\.destination_id IN .*revoked_at", _unquoted(sql))
        if is_of_backlog and "delivery.id IN (" not in _unquoted(sql):
            settings.add(connection.connection.execute("SHOW jit").fetchone()[0])
        return run(sql, *others)

    with connection.execute_wrapper(note_setting):
        output = command(f"outbox_discard --status pending --all {scope}")
    assert " 3 " in output
    assert settings == {"off"}


@on_postgresql_and_mysql
def test_a_dry_run_of_pruning_looks_up_a_chunk_of_the_inbox_once_in_each_table():
    handled(3)
    with explained() as statements:
        pruned = prune(dry_run=True)
    assert pruned.processed == 3
    lookups = [each for each in statements if "message_id IN (" in _unquoted(each.sql)]
    assert len(lookups) == 3  # The outbox, the dead letters and the audit log.


@on_postgresql_and_mysql
def test_pruning_looks_no_further_for_messages_that_are_in_the_outbox():
    handled(3)
    OutboxMessage.objects.update(status="pending", published_at=None)
    with explained() as statements:
        pruned = prune()
    assert pruned.processed == 0
    assert len([each for each in statements if "message_id IN (" in _unquoted(each.sql)]) == 1


def _unquoted(sql):
    return sql.replace('"', "").replace("`", "")
