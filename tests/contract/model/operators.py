"""Sequences that apply every action of an operator, and pruning, to a message and a delivery in every state.

Random sequences seldom meet the states in which an action must do nothing. Each of these brings the first
message of an aggregate into one state, applies actions until one has an effect, and lets everything finish.
"""

from copy import copy

from django_outbox.models import Delivery, OutboxMessage
from tests.contract.model.machine import HAS_TASKS, HOUR, TASK, Outbox
from tests.contract.model.reference import CONSUMER, FAIL, OUTAGE, OUTBOX, REJECT, TASKS

RELAY, WORKER = ("relay", 0), ("worker", 0)
ACCOUNT, INVOICE = (("commit", "enqueue", f"{it}.paid", "a") for it in ("account", "invoice"))
LOCKED = ("commit", "enqueue", TASK, "a")
LOOSE = ("commit", "enqueue", "account.placed")
DUE = [ACCOUNT, ("run", RELAY)]
STARTED = [*DUE, ("step", WORKER), ("step", WORKER)]
#: The steps that bring the last message that they enqueue into each state.
STATES = {
    CONSUMER: {
        "due": DUE,
        "blocked": [ACCOUNT, *DUE],
        "paused": [*DUE, ("pause", "topic", "account.paid"), ("run", WORKER)],
        "claimed": [*DUE, ("step", WORKER)],
        "started": STARTED,
        "stopping": [*STARTED, ("stop", CONSUMER, 1)],
        "abandoned": [*STARTED, ("crash", WORKER), ("pass_time",)],
        "retrying": [*DUE, ("run", WORKER, lambda: FAIL)],
        "postponed": [*DUE, ("run", WORKER, lambda: OUTAGE)],
        "held back": [LOOSE, LOOSE, LOOSE, *DUE, ("run", WORKER, lambda: OUTAGE)],
        "done": [*DUE, ("run", WORKER)],
        "dead": [*DUE, ("run", WORKER, lambda: REJECT)],
        "discarded": [*DUE, ("run", WORKER, lambda: FAIL), ("discard", CONSUMER, 1)],
        "stopped": [*DUE, ("run", WORKER, lambda: FAIL), ("stop", CONSUMER, 1)],
        "cancelled": [*DUE, ("commit", "cancel", 1)],
    },
    OUTBOX: {
        "due": [INVOICE],
        "blocked": [INVOICE, ("run", RELAY, lambda: FAIL), INVOICE],
        "paused": [INVOICE, ("pause", "topic", "invoice.paid"), ("run", RELAY)],
        "claimed": [INVOICE, ("step", RELAY)],
        "abandoned": [INVOICE, ("step", RELAY), ("crash", RELAY), ("pass_time",)],
        "retrying": [INVOICE, ("run", RELAY, lambda: FAIL)],
        "postponed": [(*INVOICE, None, HOUR / 2)],
        "done": [INVOICE, ("run", RELAY)],
        "dead": [INVOICE, ("run", RELAY, lambda: REJECT)],
        "discarded": [INVOICE, ("discard", OUTBOX, 1)],
        "cancelled": [INVOICE, ("commit", "cancel", 1)],
    },
}
if HAS_TASKS:  # A dead task gives up its lock, whatever its route says.
    STATES[TASKS] = {"dead": [LOCKED, ("run", RELAY), ("run", WORKER, lambda: REJECT)]}
#: The steps that add a later message of the same aggregate.
LATER = {OUTBOX: [INVOICE], CONSUMER: DUE, TASKS: [LOCKED, ("run", RELAY), ("run", WORKER)]}
#: The actions are taken from the end, so time passes last.
_ON_BOTH = [("prune later",), ("prune",), ("requeue",), ("discard",), ("replay",)]
_CHANGES = ("retry_now", "requeue", "reset", "discard", "mark_dead", "stop_blocking", "delete")
ACTIONS = {
    OUTBOX: _ON_BOTH,
    TASKS: [("requeue",), ("discard",)],
    CONSUMER: [*_ON_BOTH, ("stop",), ("replay_to",), *(("change", each) for each in _CHANGES)],
}


def _stored():
    """Return every column, except the one that any action may clear for an earlier change."""
    rows = [
        *OutboxMessage.objects.order_by("id").values(),
        *Delivery.objects.order_by("id").values(),
    ]
    return [row | {"may_unblock": None} for row in rows]


def _predicted(outbox):
    return {key: copy(vars(entry)) for key, entry in outbox.reference.entries.items()}


def _reach(outbox, place, state):
    """Return the number of a message that is in the state, and that has a later one behind it."""
    for step in STATES[place][state]:
        outbox.do(*step)
    number = max(outbox.ids)
    for step in LATER[place]:
        outbox.do(*step)
    return number


def _has_effect(outbox, action, place, number):
    if action == ("prune later",):
        outbox.do("pass_time")
    predicted, stored = _predicted(outbox), _stored()
    if action[0].startswith("prune"):
        outbox.do("prune")
    else:
        outbox.do(*action, OUTBOX if action == ("replay",) else place, number)
    has_effect = _predicted(outbox) != predicted
    assert has_effect or _stored() == stored, f"{action} should have changed nothing"
    return has_effect


def apply_actions(place, state, seen):
    """Apply every action to the state. After one that has an effect, a new sequence begins."""
    left = list(ACTIONS[place])
    while left:
        with Outbox(seen) as outbox:
            number, reference = _reach(outbox, place, state), outbox.reference
            while left:
                action = left.pop()
                seen[place, reference.state_of(reference.entries[place, number]), action] += 1
                if _has_effect(outbox, action, place, number):
                    break
