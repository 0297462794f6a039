"""Each action of an operator leaves one entry, which other operators can see."""

from __future__ import annotations

import pytest

from django_outbox.models import AuditEntry
from django_outbox.operations.audit import audited
from django_outbox.operations.prune import prune
from django_outbox.operations.selection import Selection
from tests.integration.admin.conftest import hours

LOG = "/admin/django_outbox/auditentry/"


def test_an_entry_has_no_typed_values_and_no_error_text(browse):
    selection = Selection(
        topics=("order.#",), aggregate_type="customer", aggregate_id="jane", error="jane"
    )

    def act():
        with audited("messages.discard", selection, reason="<b>\0") as entry:
            assert AuditEntry.objects.get().outcome == "unfinished"
            entry.count = 7
            raise ValueError("jane")

    with pytest.raises(ValueError, match="jane"):
        act()

    entry = AuditEntry.objects.get()
    assert (entry.count, entry.outcome, entry.details) == (7, "failed", "ValueError")
    for address in (LOG, f"{LOG}{entry.pk}/change/", f"{LOG}?what=messages.discard"):
        page = browse("view").get(address).text
        assert "order.#" in page
        assert "jane" not in page
        assert "&lt;b&gt;" in page
    assert browse().get(LOG).status_code == 403


def test_old_entries_are_pruned(database):
    for _ in range(2):
        with audited("pause", "x") as entry:
            pass
    AuditEntry.objects.filter(pk=entry.pk).update(updated_at=entry.updated_at - hours(24 * 366))

    assert prune().others["audit_entries"] == 1
    assert AuditEntry.objects.count() == 1
