"""The guarantees of durable Celery tasks, as part of the oracle."""

from collections import Counter, defaultdict
from itertools import pairwise
from typing import NamedTuple

from tests.faults.seeded.options import MAX_ATTEMPTS, REMOVED_TASK, RETRIES

_FAILING = ("failing", "hopeless")
_AT_MOST_ONCE = ("plain", "limited", REMOVED_TASK)
_OUTCOMES = ("returned", "failed", "lost", "overdue")
_DEAD = """
SELECT correlation_id, delivery.last_cause FROM django_outbox_delivery AS delivery
    JOIN django_outbox_outboxmessage AS message ON message.message_id = delivery.message_id
WHERE delivery.status = 'dead' AND delivery.topic LIKE 'durable-task.%'
"""


class Call(NamedTuple):
    """A committed call, or a later step of a committed chain."""

    id: str
    task: str
    fate: str
    follows: str | None
    order: int | None


class Step(NamedTuple):
    """A line of the file ``runs``."""

    line: int
    what: str
    call: str
    retries: int
    process: str


class CallOracle:
    """Judges the calls after all processes have stopped."""

    def __init__(self, deployment):
        query, runs = deployment.database.query, deployment.folder / "runs"
        self._report = deployment.report
        self._most_running = deployment.options.slots
        rows = query("SELECT task_id, task, fate, follows, aggregate FROM shop_call ORDER BY id")
        self._calls = [Call(*row) for row in rows]
        self._letters = query(_DEAD)
        self._dead = dict(self._letters)
        self._bookings, self._steps, self._last_start = defaultdict(list), defaultdict(list), {}
        for key, retries in query("SELECT task_id, retries FROM shop_booking"):
            self._bookings[key].append(retries)
        for line, text in enumerate(runs.read_text().splitlines() if runs.exists() else ()):
            what, key, retries, process, _ = text.split()
            self._steps[key].append(Step(line, what, key, int(retries), process))
            if what == "began":
                self._last_start[process] = line

    def check(self, faults):
        """Report every violation."""
        stopped = set()
        for call in self._calls:
            if call.follows in self._dead or call.follows in stopped:
                stopped.add(call.id)
                continue
            self._check_runs(call)
            if call.id in self._dead:
                self._check_dead(call, faults)
            else:
                self._check_done(call)
        due = {call.id for call in self._calls} - stopped
        for key in {*self._steps, *self._bookings, *self._dead} - due:
            self._report("call_unexpected", key)
        for key, count in Counter(key for key, _ in self._letters).items():
            if count > 1:
                self._report("call_dead_twice", key)
        hit = [
            k for k, cause in self._dead.items() if cause == "crashed" and not self._of(k, "died")
        ]
        if len(hit) > self._most_running * len(faults):
            self._report("call_interrupted_without_fault", hit)
        self._check_order()

    def statistics(self):
        """Return figures that show how much the schedule has exercised."""
        starts = Counter(
            (each.call, each.retries) for key in self._steps for each in self._of(key, "began")
        )
        return {
            "durable_calls": len(self._calls),
            "calls_in_gevent": sum(
                any("/" in each.process for each in steps) for steps in self._steps.values()
            ),
            "chained_calls": sum(bool(call.follows) for call in self._calls),
            "retried_calls": sum(retries == 1 for _, retries in starts),
            "repeated_calls": sum(count > 1 for count in starts.values()),
            "interrupted_calls": list(self._dead.values()).count("crashed"),
        }

    def _of(self, key, *whats):
        return [each for each in self._steps.get(key, ()) if each.what in whats]

    def _check_runs(self, call):
        """Check that the task has got its arguments, and has run no more often than it allows."""
        if self._of(call.id, "garbled"):
            self._report("call_garbled", call)
        starts = Counter(each.retries for each in self._of(call.id, "began"))
        if max(starts.values(), default=0) > (1 if call.task in _AT_MOST_ONCE else MAX_ATTEMPTS):
            self._report("call_repeated", call)
        if any(each > RETRIES * (call.fate in ("flaky", "hopeless")) for each in starts):
            self._report("call_repeated", call)

    def _check_done(self, call):
        """Check a call that is no dead letter. With ``atomic=True``, exactly its last run has committed."""
        if call.fate in _FAILING:
            self._report("call_not_dead", call)
        elif not self._of(call.id, "returned"):
            self._report("call_lost", call)
        elif call.task == "atomic" and self._bookings[call.id] != [
            RETRIES * (call.fate == "flaky")
        ]:
            self._report("call_not_exactly_once", (call, self._bookings[call.id]))

    def _check_dead(self, call, faults):
        """Check that the dead letter has a reason, and that an atomic task has left nothing."""
        cause = self._dead[call.id]
        if cause == "crashed":
            # A process that has gone on to another call had the time to settle this one.
            returns = self._of(call.id, "returned")
            has_survived = any(each.line < self._last_start[each.process] for each in returns)
            is_explained = call.task in _AT_MOST_ONCE and not has_survived
        elif cause == "timed_out":
            is_explained = any(each.kind.endswith("silent") for each in faults)
        else:
            is_explained = bool(self._of(call.id, "failed"))
        if not is_explained:
            self._report("call_wrongly_dead", (call, cause))
        if self._bookings[call.id] and cause != "timed_out":  # The limit may end a commit.
            self._report("call_not_rolled_back", call)

    def _check_order(self):
        """Check that no call begins before the end of the one before it, in its chain or with its header.

        Only the first start and the first end count, because a frozen worker may continue much later.
        """
        pairs, ordered = [], defaultdict(list)
        for call in self._calls:
            if call.follows:
                pairs.append((call.follows, call.id))
            if call.order:
                ordered[call.order].append(call.id)
        pairs += [pair for keys in ordered.values() for pair in pairwise(keys)]
        for earlier, later in pairs:
            ends, starts = self._of(earlier, *_OUTCOMES), self._of(later, "began")
            if starts and not (ends and ends[0].line < starts[0].line):
                self._report("call_out_of_order", f"{later} before {earlier}")
