"""outbox_calls: which calls to other systems have no known outcome, and what became of them."""

from __future__ import annotations

import json
from io import StringIO
from uuid import uuid4

import pytest
from django.core.management import CommandError, call_command
from django.utils import timezone

from django_outbox.consumers import once_outside
from django_outbox.exceptions import OutcomeUnknown
from django_outbox.models import CallState, ExternalCall
from tests.support.databases import on_every_database
from tests.support.messages import received
from tests.support.stored import AN_HOUR

PAID = {"payment": 7, "note": "\0 is no text for PostgreSQL"}


def run(*arguments):
    out = StringIO()
    call_command("outbox_calls", *arguments, stdout=out)
    return out.getvalue()


def time_out(key):
    raise TimeoutError


@pytest.fixture
def message(database):
    """One whose consumer has called another system, and does not know how that ended."""
    message = received()
    with pytest.raises(TimeoutError):
        once_outside(message, time_out)
    with pytest.raises(OutcomeUnknown):
        once_outside(message, time_out)
    return message


@on_every_database
def test_a_call_that_took_effect_is_not_made_again_and_its_outcome_is_delivered(message):
    run("--id", str(message.id), "--took-effect", "--outcome", json.dumps(PAID))
    assert once_outside(message, time_out) == PAID


@on_every_database
def test_a_call_that_had_no_effect_is_made_at_the_next_delivery(message):
    said = run("--id", str(message.id), "--no-effect", "--reason", "not in their list, OPS-7")
    assert said.startswith("Resolved: 1. Replay the messages")
    assert "not in their list, OPS-7" in ExternalCall.objects.get().last_error
    assert once_outside(message, lambda key: "paid") == "paid"


def test_what_is_open_is_listed_with_the_key_to_ask_the_other_system_for(message):
    said = run()
    assert f"    Idempotency-Key: {message.id}" in said.splitlines()
    assert "TimeoutError" in said
    run("--id", str(message.id), "--took-effect")
    assert "no external requests" in run()
    assert once_outside(message, time_out) is None


def test_a_call_is_found_where_the_routers_allow_no_migration(message, settings):
    settings.DATABASE_ROUTERS = [type("Router", (), {"allow_migrate": lambda *a, **kw: False})()]
    run("--id", str(message.id), "--no-effect")
    assert ExternalCall.objects.get().state == CallState.FAILED


@pytest.mark.slow
def test_a_list_that_is_cut_says_how_many_calls_it_leaves_out(database):
    for _ in range(103):
        ExternalCall.objects.create(consumer="pay", message_id=uuid4(), state=CallState.UNKNOWN)
    said = run()
    assert said.count("Idempotency-Key") == 100
    assert said.splitlines()[-1].startswith("And 3 more")
    assert "more" not in run("--id", str(ExternalCall.objects.latest("pk").message_id))


def test_only_what_nobody_knows_can_be_resolved(message):
    later = timezone.now() + AN_HOUR
    ExternalCall.objects.update(state=CallState.RESERVED, lease_expires_at=later)
    with pytest.raises(CommandError, match="No external request"):
        run("--id", str(message.id), "--no-effect")
    assert ExternalCall.objects.get().state == CallState.RESERVED


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["--took-effect"], "--id or --consumer"),
        (["--consumer", "", "--no-effect"], "--id or --consumer"),
        (["--consumer", "x", "--outcome", "1"], r"--outcome .* --took-effect"),
        (["--consumer", "x", "--took-effect", "--outcome", "{"], "--outcome: is not JSON"),
    ],
)
def test_nothing_is_resolved_by_a_slip(arguments, said, message):
    with pytest.raises(CommandError, match=said):
        run(*arguments)
    assert ExternalCall.objects.get().state == CallState.UNKNOWN
