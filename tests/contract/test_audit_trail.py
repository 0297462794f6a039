"""The audit log knows which messages an action has changed."""

from django.core.management import call_command
from django.utils import timezone

from django_outbox.models import AuditedMessage
from django_outbox.operations.audit import entries
from django_outbox.operations.audit_trail import changes_of
from django_outbox.operations.messages.failed import failures_among
from django_outbox.operations.prune import prune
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
