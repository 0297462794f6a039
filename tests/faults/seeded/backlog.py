"""Check that every kind of durable call makes progress in a queue that never gets shorter.

Each ordinary call makes another one. Between them are several *series* of calls that wait for each
other, because of a limit or an order header, and the calls of a task that no worker has. Progress is
counted in starts and messages, so it does not depend on the speed of the machine.
"""

import time
from itertools import groupby

SERIES_LENGTH = 12
REMOVED_CALLS = 10
#: How many envelopes a call of the removed task may get on average.
_MOST_ENVELOPES = 2


def backlog_length(options):
    """Return the number of ordinary calls. It is well above what the workers prefetch."""
    return 10 * options.slots


def series_of(options):
    """Return the names of the series. There are enough of them to keep all workers busy."""
    return ["max_concurrency", "max_rate", *(f"order-{n}" for n in range(options.slots))]


class Backlog:
    """The part of a schedule that comes before the faults, which would excuse any delay."""

    def __init__(self, deployment, patience):
        self._deployment, self._patience = deployment, patience
        self._options, self._report = deployment.options, deployment.report
        self._series = series_of(self._options)
        self._total = len(self._series) * SERIES_LENGTH

    def run(self):
        """Run the backlog on workers that lack a task, and then restore the task. Return the figures."""
        busy = self._deployment.folder / "busy"
        busy.touch()
        self._deployment.run_script("backlog_tasks")
        self._wait("the limited and ordered calls", self._have_series_started)
        starts = self._lines("backlog")
        figures = {
            "most_rounds": max(self._check_series(each, starts) for each in self._series),
            "longest_overtaking": self._check_ordinary(starts),
            "envelopes_of_removed_task": self._check_removed(),
        }
        busy.unlink()
        self._deployment.release(has_task=True)
        self._wait("the calls of the restored task", self._have_restored_started)
        return figures

    def _check_series(self, name, starts):
        """Return how often the whole backlog has run before the last call of the series.

        If each call waited for the queue again, that would be once for each call.
        """
        own = [index for index, each in enumerate(starts) if each[0] == name]
        numbers = [int(starts[index][1]) for index in own]
        if len(numbers) != len(set(numbers)):
            self._report("call_repeated", (name, numbers))
        if name.startswith("order") and numbers != sorted(numbers):
            self._report("call_out_of_order", (name, numbers))
        earlier = starts[: own[-1]] if len(own) >= SERIES_LENGTH else starts
        rounds = sum(each[0] == "ordinary" for each in earlier) / backlog_length(self._options)
        if rounds > SERIES_LENGTH / 2:
            self._report("progress_queued_again", f"{name} has waited for {rounds:.1f} backlogs")
        return round(rounds, 1)

    def _check_ordinary(self, starts):
        """Return the most calls of the series that have started without an ordinary one between them."""
        runs = groupby(starts, key=lambda each: each[0] == "ordinary")
        longest = max((len(list(run)) for is_ordinary, run in runs if not is_ordinary), default=0)
        if longest > self._total * 2 / 3:
            self._report("progress_starved", f"{longest} of {self._total} calls in a row")
        return longest

    def _check_removed(self):
        """Return how many envelopes the workers have received for the task that they lack."""
        count = len(self._lines("refused"))
        if not 0 < count <= REMOVED_CALLS * _MOST_ENVELOPES:
            self._report("progress_circling", f"{count} envelopes for {REMOVED_CALLS} calls")
        return count

    def _have_series_started(self):
        started = {tuple(each[:2]) for each in self._lines("backlog") if each[0] != "ordinary"}
        return len(started) == self._total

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
