"""One run of bench_traffic.py: start a worker and beat, commit events, and print the figures as JSON."""

import json
import random
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median, quantiles

import django
from django.core.management import call_command
from django.db import connection

from tests.benchmarks import traffic_project as project
from tests.benchmarks.processor import machine_ms, processor_ms
from tests.benchmarks.traffic_project import RUN

AGGREGATES = 500
WARM_UP_SECONDS = 4
OTHER_TASK_INTERVAL = 0.5


def uncounted(sql):
    """Run a statement of the benchmark itself on the driver's cursor, and return its rows."""
    with connection.connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchall() if cursor.description else []


def costs_so_far():
    tally = Path(project.TALLY).read_bytes()
    return {
        "cpu ms": processor_ms() if RUN.own_server else machine_ms(),
        "connections": tally.count(b"c"),
        "queries": tally.count(b"q"),
    }


def sleep_until(moment):
    time.sleep(max(moment - time.monotonic(), 0))


def send(events):
    """Commit the events, and return the delays of their effects and those of the other task."""
    uncounted("DELETE FROM effect")
    dice = random.Random(RUN.seed)
    moment = other_moment = time.monotonic()
    expected = events * RUN.consumers
    for number in range(events):
        gap = dice.expovariate(RUN.rate)
        if moment >= other_moment:
            other_moment = moment + OTHER_TASK_INTERVAL
            sleep_until(moment + gap / 2)
            project.other.delay(number, time.time())
            expected += 1
        moment += gap
        sleep_until(moment)
        fails = dice.random() < RUN.failing
        project.commit_event(number, dice.randrange(AGGREGATES), fails)

    deadline = time.monotonic() + 120
    while (found := uncounted("SELECT count(*) FROM effect")[0][0]) < expected:
        assert time.monotonic() < deadline, f"only {found} of {expected} tasks have run"
        time.sleep(0.2)
    rows = uncounted("SELECT task, number, delay FROM effect")
    assert len(rows) == len({row[:2] for row in rows}) == expected, "an effect was repeated"
    return (
        [delay for task, _, delay in rows if task != "other"],
        [delay for task, _, delay in rows if task == "other"],
    )


def measure():
    send(1)  # The worker starts.
    send(WARM_UP_SECONDS * RUN.rate)
    before = costs_so_far()
    delays, others = send(RUN.seconds * RUN.rate)
    costs = {name: (now - before[name]) / len(delays) for name, now in costs_so_far().items()}
    p90 = quantiles(delays, n=10)[-1]
    return {"median ms": median(delays), "p90 ms": p90, **costs, "other ms": median(others)}


def main():
    django.setup()
    call_command("migrate", verbosity=0)
    uncounted("CREATE TABLE effect (task text, number int, delay float)")
    uncounted("CREATE TABLE invoice (number int)")
    celery = [sys.executable, "-m", "celery", "-A", project.__name__, "-q"]
    with ExitStack() as stack:
        for arguments in (["worker", "-c4"], ["beat", f"--schedule={RUN.folder}/schedule"]):
            process = stack.enter_context(
                subprocess.Popen([*celery, *arguments], stdout=sys.stderr)
            )
            stack.callback(process.terminate)
        print(json.dumps(measure()))


if __name__ == "__main__":
    main()
