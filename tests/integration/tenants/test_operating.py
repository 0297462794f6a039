"""While a tenant is active, an operator cannot read or change the work of other tenants."""

import pytest
from django.core.management import CommandError

from django_outbox.exceptions import OutboxError, PauseRefused
from django_outbox.models import OutboxMessage, Status
from django_outbox.operations.pauses import active_pauses, pause, resume
from django_outbox.operations.requeue import requeue
from django_outbox.tenants import TENANT_HEADER
from tests.support.dead_letters import give_up, plant
from tests.support.publishing import make_message
from tests.support.stored import stored
from tests.support.stored_calls import run
from tests.support.tenants import HOOK, OWN_TABLES, tenant

__all__ = ["plant"]


@pytest.fixture
def dead(database, settings):
    """Return a dead message for each of two tenants that share the outbox."""
    settings.OUTBOX_TENANTS = HOOK
    return {name: stored(Status.DEAD, headers={TENANT_HEADER: name}) for name in ("acme", "beta")}


@pytest.mark.parametrize(
    "command",
    [
        "outbox_discard --all",
        "outbox_requeue --all",
        "outbox_replay --all --dry-run",
        "outbox_dead_letters",
        "outbox_pause --topic # --reason test",
        "outbox_resume --topic #",
        "outbox_calls",
        "outbox_consumers",
    ],
)
def test_a_command_that_would_cover_all_tenants_is_refused(dead, command):
    with pytest.raises(CommandError, match="cannot be limited to the tenant 'acme'"):
        run("outbox_tenant", "--name", "acme", *command.split())
    assert OutboxMessage.objects.dead().count() == 2
    assert active_pauses() == []


def test_the_statistics_of_a_shared_outbox_can_be_read_for_each_tenant(dead):
    assert "dead" in run("outbox_tenant", "--all", "outbox_stats", "--max-age", "5m")


def test_the_operators_tenant_covers_all_tenants(dead, settings):
    settings.OUTBOX_OPERATOR_TENANTS = ["acme"]
    assert "Discarded 2 " in run("outbox_tenant", "--name", "acme", "outbox_discard", "--all")


def test_requeue_takes_only_the_active_tenants_messages(dead):
    with tenant("acme"):
        for foreign in (OutboxMessage.objects.dead(), dead["beta"].message_id):
            with pytest.raises(OutboxError, match="active tenant"):
                requeue(foreign)
        assert requeue(dead["acme"].message_id).requeued == 1
    assert OutboxMessage.objects.dead().get() == dead["beta"]


def test_a_tenant_can_neither_pause_nor_resume_a_shared_outbox(dead):
    stored_pause = pause(topic="#", by="ada", reason="a bug")
    for change in (pause, resume):
        with tenant("acme"), pytest.raises(PauseRefused, match="all tenants"):
            change(topic="#", by="ada", reason="a bug")
    assert active_pauses() == [stored_pause]


@pytest.mark.slow
def test_a_tenant_with_its_own_outbox_leaves_the_dead_letters_on_a_broker(plant, settings):
    message = make_message()
    give_up(plant, message)
    settings.OUTBOX_TENANTS = OWN_TABLES
    for words in (
        "outbox_dead_letters --discard --all",
        f"outbox_discard --id {message.id}",
    ):
        run("outbox_tenant", "--name", "acme", *words.split(), "--reason", "test")
    assert "Discarded 1 " in run("outbox_dead_letters", "--discard", "--all", "--reason", "test")
