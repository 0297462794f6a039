"""The states and actions of each kind of work, and the search through their sequences.

A sequence starts in a state, takes three actions, and lets everything finish. Most actions change nothing,
and many sequences meet. So an action is run only once for each situation, which consists of the outline of
the tables, the specification, and what waits in the broker.
"""

from copy import deepcopy
from itertools import product
from typing import NamedTuple

from tests.contract.model.recovery.projects import Broker, Calls, Deliveries, Memory, OtherService
from tests.contract.model.recovery.snapshots import outline, read_tables, write_tables

_IN_OUTBOX = {
    "untried": "send",
    "withdrawn": "send cancel",
    "discarded": "send discard_with_reason",
    "done": "send work",
}
_FAILED = {"tried": "send retry", "dead": "send fail", "stopped": "send retry stop"}
#: The actions that lead to each state. ``wait`` lets eight days pass.
STATES = {
    Calls: {
        **_IN_OUTBOX,
        **_FAILED,
        "interrupted": "send crash",
        "revoked when dead": "send fail revoke",
        "expired": "send_with_deadline wait work",
    },
    Deliveries: {
        "untried": "send publish",
        "withdrawn": "send publish cancel",
        "discarded": "send publish discard_with_reason",
        "done": "send work",
        **_FAILED,
    },
    Broker: {
        "done": "send work",
        "dead": "send fail",
        "requeued": "send fail requeue_dead_letter",
        "discarded": "send fail discard_dead_letter",
        "handled by a replay": "send fail replay work",
    },
    OtherService: _IN_OUTBOX,
}
#: Other ways into these states, which only two actions follow.
VARIANTS = {
    Calls: [
        "schedule",
        "send publish",
        "send publish discard_with_reason",
        "send_with_deadline",
        "send_with_deadline work wait",
    ],
    Deliveries: ["send", "send work wait"],
    Broker: ["send work wait", "send fail replay fail"],
    OtherService: ["schedule", "send work wait"],
}
_ALWAYS = "cancel unique replace discard discard_with_reason replay work wait_and_prune"
_ON_DELIVERIES = f"{_ALWAYS} fail restore requeue requeue_dead_letter force"
ACTIONS = {
    Calls: f"{_ON_DELIVERIES} revoke requeue_by_id",
    Deliveries: _ON_DELIVERIES,
    Broker: f"{_ALWAYS} fail requeue_dead_letter discard_dead_letter",
    OtherService: f"{_ALWAYS} replay_by_id",
}


def every_sequence(kind):
    return [
        " ".join([start, *actions])
        for starts, length in [(STATES[kind].values(), 3), (VARIANTS[kind], 2)]
        for start in starts
        for actions in product(ACTIONS[kind].split(), repeat=length)
    ]


class Situation(NamedTuple):
    tables: dict
    memory: Memory
    after: dict
    """For each action that has been tried here, the next situation or the specification's objection."""


class Search:
    def __init__(self, project):
        self.project, self.situations = project, {}
        project.memory = Memory(project.rules())
        self.project.tables = read_tables()
        self._start = self._situation()

    def disagreements(self, sequences):
        """Return a line for each objection, with the shortest sequence that has led to it."""
        found = {}
        for sequence in sequences:
            actions, now = [*sequence.split(), "finish"], self._start
            for length, action in enumerate(actions, 1):
                if action not in now.after:
                    now.after[action] = self._try(now, actions[:length])
                now = now.after[action]
                if isinstance(now, str):
                    found[now] = min(found.get(now, actions), actions[:length], key=len)
                    break
        return [f"{' '.join(actions)}: {objection}" for objection, actions in found.items()]

    def _try(self, situation, actions):
        """Take the last of the actions in the situation to which the others have led."""
        write_tables(situation.tables, self.project.tables)
        self.project.tables = situation.tables
        self.project.memory = deepcopy(situation.memory)
        try:
            self.project.do(actions[-1])
        except AssertionError as error:
            return f"{error} ({actions[-1]} when {situation.memory.expected.state})"
        except Exception as error:
            error.add_note(f"The actions were: {' '.join(actions)}")
            raise
        return self._situation()

    def _situation(self):
        memory = self.project.memory
        key = (
            outline(self.project.tables),
            repr(memory.expected),
            len(memory.queue),
            len(memory.revokes),
        )
        return self.situations.setdefault(key, Situation(self.project.tables, memory, {}))
