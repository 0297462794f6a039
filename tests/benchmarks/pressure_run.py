"""One run of bench_pressure.py: start a worker, create the situation, and print the figures as JSON."""

import json
import os
import subprocess
import sys
import time
from contextlib import ExitStack, closing
from itertools import count
from statistics import median
from urllib.parse import urlsplit

import django
from django.core.management import call_command
from django.db import connection, transaction

import django_outbox
from tests.benchmarks import pressure_project as project
from tests.benchmarks.pressure_project import RUN
from tests.benchmarks.processor import processor_ms
from tests.support.proxy import TcpProxy

#: An event has two effects, and a call has one.
EFFECTS = 2 if RUN.way == "events" else 1
numbers = count()
stack = ExitStack()


def query(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchall() if cursor.description else []


def start(*arguments, **environment):
    command = [sys.executable, "-m", "celery", "-A", project.__name__, "-q", *arguments]
    process = subprocess.Popen(command, stdout=sys.stderr, env=os.environ | environment)
    stack.enter_context(process)
    stack.callback(process.terminate)


def start_beat():
    start("beat", f"--schedule={RUN.folder}/schedule")


def commit(events=1):
    with transaction.atomic():
        if RUN.way == "durable":
            for _ in range(events):
                project.app.tasks[f"task{next(numbers) % (2 * RUN.topics)}"].delay(time.time())
            return
        django_outbox.enqueue_many(
            django_outbox.Event(
                f"topic{n % RUN.topics}.changed", {"sent_at": time.time()}, aggregate=("order", n)
            )
            for n in (next(numbers) for _ in range(events))
        )


def effects():
    return int(query("SELECT coalesce(sum(messages), 0) FROM effect")[0][0])


def handle(commits, events=1):
    """Commit ten times a second, wait for the effects, and return their delays."""
    query("TRUNCATE effect")
    for _ in range(commits):
        commit(events)
        time.sleep(0.1)
    deadline = time.monotonic() + 900
    while (found := effects()) < EFFECTS * commits * events:
        assert time.monotonic() < deadline, f"only {found} effects have happened"
        time.sleep(0.5)
    assert found == EFFECTS * commits * events, "an effect was repeated"
    return [delay for (delay,) in query("SELECT delay FROM effect")]


def pages():
    if connection.vendor == "mysql":
        return int(query("SHOW GLOBAL STATUS LIKE 'Innodb_buffer_pool_read_requests'")[0][1])
    time.sleep(11)  # An idle session reports its statistics after ten seconds.
    fetched = "SELECT sum(pg_stat_get_blocks_fetched(oid)) FROM pg_class"
    return int(query(f"{fetched} WHERE relname LIKE 'django_outbox%'")[0][0])


def open_snapshot():
    backup = stack.enter_context(closing(connection.copy())).cursor()
    steps = ["BEGIN", "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ"]
    for step in reversed(steps) if connection.vendor == "mysql" else steps:
        backup.execute(step)
    backup.execute("SELECT count(*) FROM auth_user")


def history():
    """Measure single events or calls, between two ticks, while the history grows."""
    start("worker", "-c2")
    handle(1)
    if RUN.situation == "snapshot":
        open_snapshot()
    figures, handled = {}, 0
    for age in RUN.ages:
        handle((age - handled) // 1000, events=1000)
        handled = age
        handle(40)  # Each process reads the new history once.
        pages_before, before = pages(), processor_ms()
        delays = handle(100)
        figures[f"processor ms after {age:,}"] = (processor_ms() - before) / 100
        figures[f"delay ms after {age:,}"] = median(delays)
        figures[f"pages after {age:,}"] = (pages() - pages_before) / 100
    return figures


def rush():
    """Measure the effects a second for a backlog, and while commits bring one and a half times as many."""
    url = urlsplit(os.environ["DATABASE_URL"])
    proxy = stack.enter_context(TcpProxy(url.hostname, url.port))
    proxy.slow_down(0.002)

    def rate(seconds, commits=0.0):
        began, before, made = time.monotonic(), effects(), 0
        while (passed := time.monotonic() - began) < seconds:
            if made < passed * commits:
                commit()
                made += 1
            else:
                time.sleep(0.005)
        return (effects() - before) / passed

    commit(2000)
    start("worker", "-c2", DATABASE_URL=url.geturl().replace(f":{url.port}", f":{proxy.port}"))
    start_beat()
    while effects() < 100:
        time.sleep(0.5)
    calm = rate(10)
    rate(5, 0.75 * calm)
    rushed = rate(15, 0.75 * calm)
    return {"backlog a second": calm, "rush a second": rushed, "ratio": rushed / calm}


def consumers():
    """Measure the processor time for one effect at ten events or calls a second."""
    start("worker", "-c4")
    start_beat()
    handle(1)
    handle(200 // EFFECTS)
    before = processor_ms()
    delays = handle(200)
    return {"processor ms": (processor_ms() - before) / len(delays)}


def gevent():
    """Measure the tasks a second for a backlog, without the first and the last hundred."""
    project.ENDS.touch()
    with transaction.atomic():
        for _ in range(700):
            project.sleep.delay()
    start("worker", "-P", "gevent", "-c50")
    start_beat()
    deadline = time.monotonic() + 300
    while len(ends := project.ENDS.read_text().split()) < 700:
        assert time.monotonic() < deadline, f"only {len(ends)} tasks have ended"
        time.sleep(0.5)
    return {"rate": 500 / (float(ends[600]) - float(ends[100]))}


def main():
    django.setup()
    call_command("migrate", verbosity=0)
    query("CREATE TABLE effect (messages int, delay float)")
    situation = {
        "history": history,
        "snapshot": history,
        "rush": rush,
        "consumers": consumers,
        "gevent": gevent,
    }[RUN.situation]
    with stack:
        print(json.dumps(situation()))


if __name__ == "__main__":
    main()
