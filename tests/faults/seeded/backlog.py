"""Check that every kind of durable call makes progress in a queue that never gets shorter.

Each ordinary call makes another one. Between them are several *series* of calls that wait for each
other, because of a limit or an order header, and the calls of a task that no worker has. Progress is
counted in starts and messages, so it does not depend on the speed of the machine.
"""

import time
from collections import Counter

REMOVED_CALLS = 10
#: How many envelopes a call of the removed task may get on average.
_MOST_ENVELOPES = 2
#: How many calls may overtake the ordinary ones in a row, in one process.
_MOST_IN_A_ROW = 12


def backlog_length(options):
    """Return the number of ordinary calls. It is well above what the workers prefetch."""
    return 10 * options.slots


def series_of(options, stage):
    """Return the names of the stage's series, and the number of calls in each.

    The few series of ``trickle`` need not wait for each other. Those of ``flood`` could fill all workers.
    """
    if stage == "trickle":
        return ["max_concurrency", "max_rate", "order-1", "order-2"], 12
    return [f"flood-{number}" for number in range(4 * options.slots)], 6


class Backlog:
    """The part of a schedule that comes before the faults, which would excuse any delay."""

    def __init__(self, deployment, patience):
        self._deployment, self._patience = deployment, patience
        self._options, self._report = deployment.options, deployment.report

    def run(self):
        """Run the backlog on workers that lack a task, and then restore the task. Return the figures."""
        figures = self.run_series()
        figures["envelopes_of_removed_task"] = self._check_removed()
        self._deployment.release(has_task=True)
        self._wait("the calls of the restored task", self._have_restored_started)
        return figures

    def run_series(self):
        """Keep up the backlog until all series have run, and return their figures."""
        busy = self._deployment.folder / "busy"
        busy.touch()
        self._run_stage("trickle")
        self._run_stage("flood")
        names, length = series_of(self._options, "trickle")
        starts = self._lines("backlog")
        figures = {
            "most_rounds": max(self._check_series(each, length, starts) for each in names),
            "longest_overtaking": self._check_ordinary(starts),
        }
        busy.unlink()
        return figures

    def _run_stage(self, stage):
        names, length = series_of(self._options, stage)

        def have_started():
            started = {tuple(each[:2]) for each in self._lines("backlog") if each[0] in names}
            return len(started) == len(names) * length

        self._deployment.run_script("backlog_tasks", stage)
        self._wait(f"the calls of the stage {stage}", have_started)

    def _check_series(self, name, length, starts):
        """Return how often the whole backlog has run before the last call of the series.

        If each call waited for the queue again, that would be once for each call.
        """
        own = [index for index, each in enumerate(starts) if each[0] == name]
        numbers = [int(starts[index][1]) for index in own]
        if len(numbers) != len(set(numbers)):
            self._report("call_repeated", (name, numbers))
        if name.startswith("order") and numbers != sorted(numbers):
            self._report("call_out_of_order", (name, numbers))
        earlier = starts[: own[-1]] if len(own) >= length else starts
        rounds = sum(each[0] == "ordinary" for each in earlier) / backlog_length(self._options)
        if rounds > length / 2:
            self._report("progress_queued_again", f"{name} has waited for {rounds:.1f} backlogs")
        return round(rounds, 1)

    def _check_ordinary(self, starts):
        """Return the most calls of series that a process or thread has started without an ordinary one.

        The first call of a series does not count, because it overtakes nothing.
        """
        in_a_row, longest = Counter(), 0
        for series, number, process, _ in starts:
            if series == "ordinary":
                for each in [process, *self._takes_turns_with(process, in_a_row)]:
                    in_a_row[each] = 0
            elif number != "0" and process != "gevent":
                in_a_row[process] += 1
                longest = max(longest, in_a_row[process])
        if longest > _MOST_IN_A_ROW:
            self._report("progress_starved", f"{longest} calls have overtaken in a row")
        return longest

    def _takes_turns_with(self, process, known):
        """Without prefetching, a slot stays with its series, while the worker's others serve the backlog."""
        worker = process.partition("/")[0]
        is_shared = not self._options.prefetches
        return [each for each in known if is_shared and each.partition("/")[0] == worker]

    def _check_removed(self):
        """Return how many envelopes the workers have received for the task that they lack."""
        count = len(self._lines("refused"))
        if not 0 < count <= REMOVED_CALLS * _MOST_ENVELOPES:
            self._report("progress_circling", f"{count} envelopes for {REMOVED_CALLS} calls")
        return count

    def _have_restored_started(self):
        return len({each[1] for each in self._lines("runs")}) == REMOVED_CALLS

    def _wait(self, what, has_happened):
        deadline = time.monotonic() + self._patience
        while not has_happened():
            if time.monotonic() > deadline:
                self._report("standstill", what)
                return
            time.sleep(0.3)

    def _lines(self, name):
        path = self._deployment.folder / name
        return [each.split() for each in path.read_text().splitlines()] if path.exists() else []
