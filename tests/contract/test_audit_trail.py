"""The audit log knows which messages an action has changed."""

from collections import Counter
from uuid import uuid4

from django.core.management import call_command
from django.utils import timezone

from django_outbox.databases import outbox_alias
from django_outbox.models import AuditedMessage
from django_outbox.operations.audit import audited, entries
from django_outbox.operations.audit_trail import changes_of
from django_outbox.operations.dead_letters.brokers import BrokerQueues
from django_outbox.operations.inbox_retention import still_stored
from django_outbox.operations.messages.failed import failures_among
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.prune import prune
from django_outbox.transports.dead_letters import DeadLetter, Decision, Visit
from tests.integration.admin.conftest import hours, make
from tests.support.databases import on_every_database_and_mongodb

pytestmark = on_every_database_and_mongodb


def changes(message):
    return [(it.change, entry.reason) for it, entry in changes_of([message.message_id], entries())]


def test_only_the_changed_messages_are_noted_until_they_are_pruned(database):
    dead, other, published = make(), make(topic="other.one"), make("published")
    call_command("outbox_requeue", "--topic", "invoice.*", "--reason", "bound")
    call_command("outbox_discard", "--all", "--status", "pending", "--reason", "too late")
    assert changes(dead) == [("requeue", "bound"), ("discard", "too late")]
    assert (changes(other), changes(published), failures_among([published])) == ([], [], {})
    assert prune().others["audited_messages"] == 0
    AuditedMessage.objects.update(changed_at=timezone.now() - hours(24 * 400))
    assert prune().others["audited_messages"] == 2


def test_a_requeue_that_the_broker_partly_refuses_keeps_the_inbox_rows(database):
    ids = {uuid4(), uuid4()}

    class RefusingOne:
        def visit(self, queue, decide, most):
            for each in ids:
                decide(DeadLetter(each, "invoice.paid", "", "", None, {}, b"", None))
            return Visit(2, 2, requeued=1, refused=Counter(full=1))

    with audited("dead_letters.requeue", "both"):
        selection = Selection(message_ids=tuple(ids))
        BrokerQueues(RefusingOne()).change("ledger.dead", selection, Decision.REQUEUE)
    assert still_stored(ids, [outbox_alias()]) == ids
    assert {it.change for it, _ in changes_of(ids, entries())} == {"attempt"}
