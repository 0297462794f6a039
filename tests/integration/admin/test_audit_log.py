"""Each action of an operator leaves one entry, which other operators can see."""

from __future__ import annotations

import pytest
from django.core.management import call_command
from django.db import connection, transaction
from django.utils import timezone

from django_outbox.models import AuditEntry
from django_outbox.operations.audit import audited, entries
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.prune import prune
from tests.integration.admin.conftest import hours, make
from tests.support.databases import on_postgresql
from tests.support.tenants import HOOK, tenant

LOG = "/admin/django_outbox/auditentry/"


@pytest.mark.slow
def test_an_entry_has_no_typed_values_and_no_error_text(browse):
    selection = Selection(
        topics=("order.#",), aggregate_type="customer", aggregate_id="jeannette", error="jeannette"
    )

    def act():
        with audited("messages.discard", selection, reason="<b>\0") as entry:
            assert AuditEntry.objects.get().outcome == "unfinished"
            entry.count = 7
            raise ValueError("jeannette")

    with pytest.raises(ValueError, match="jeannette"):
        act()

    entry = AuditEntry.objects.get()
    assert (entry.count, entry.outcome, entry.details) == (7, "failed", "ValueError")
    for address in (LOG, f"{LOG}{entry.pk}/change/", f"{LOG}?what=messages.discard"):
        page = browse("view").get(address).text
        assert "order.#" in page
        assert "jeannette" not in page
        assert "&lt;b&gt;" in page
    assert browse().get(LOG).status_code == 403


def test_old_entries_are_pruned(database):
    for _ in range(2):
        with audited("pause", "x") as entry:
            pass
    AuditEntry.objects.filter(pk=entry.pk).update(updated_at=entry.updated_at - hours(24 * 366))

    assert prune().others["audit_entries"] == 1
    assert AuditEntry.objects.count() == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "status", "action"),
    [
        (["outbox_requeue", "--all"], "dead", "messages.requeue"),
        (["outbox_discard", "--all"], "dead", "messages.discard"),
        (["outbox_replay", "--all"], "published", "messages.replay"),
        (["outbox_prune"], "discarded", "messages.prune"),
    ],
)
def test_a_command_leaves_one_entry_and_a_dry_run_none(database, command, status, action):
    for _ in range(3):
        make(status, available_at=timezone.now() - hours(1000))
    call_command(*command, "--dry-run")
    call_command(*command)
    call_command("outbox_prune")  # It finds nothing.

    found = AuditEntry.objects.values_list("action", "origin", "count", "outcome").get()
    assert found == (action, "command", 3, "done")


@pytest.mark.slow
def test_the_commands_of_the_encryption_app_are_recorded(database, capsys):
    call_command("outbox_reencrypt", "django_outbox", "--dry-run")
    call_command("outbox_reencrypt", "django_outbox")
    call_command("outbox_keys", "export", "--topic", "a.b")

    actions = AuditEntry.objects.order_by("id").values_list("action", flat=True)
    assert list(actions) == ["keys.reencrypt", "keys.export"]


def test_a_command_runs_even_if_the_table_is_missing(database, caplog):
    dead = make()

    def without_the_table(execute, sql, *arguments):
        return execute(sql.replace(AuditEntry._meta.db_table, "no_such_table"), *arguments)

    with transaction.atomic(), connection.execute_wrapper(without_the_table):
        call_command("outbox_requeue", "--all")
        dead.refresh_from_db()

    assert dead.status == "pending"
    assert [getattr(each, "event", "") for each in caplog.records].count("audit_failed") == 1


def test_tenants_that_share_the_table_see_only_their_own_entries(database, settings):
    settings.OUTBOX_TENANTS = HOOK
    for name in ("acme", "beta"):
        with tenant(name), audited("pause", name):
            pass

    with tenant("acme"):
        assert [each.selection for each in entries()] == ["acme"]
    assert entries().count() == 2


@on_postgresql
def test_ctrl_c_during_a_query_is_logged_as_cancelled(database):
    def interrupt():
        with audited("messages.replay", "all"):
            connection.connection.pgconn.send_query(b"SELECT 1")  # Nobody reads its result.
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        interrupt()
    assert AuditEntry.objects.get().outcome == "cancelled"
