"""``outbox_consume --processes`` and ``--reload``, with real processes on the database transport."""

import os
import signal
import sys
from datetime import timedelta
from pathlib import Path
from urllib.request import urlopen

import pytest
from django.core.management import CommandError, call_command
from django.db import transaction

from django_outbox import enqueue
from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.models import Delivery
from django_outbox.operations.stopping import StopOutcome, stop
from django_outbox.runtime.stop import stop_on_signals
from tests.support.databases import on_postgresql
from tests.support.deliveries import SETTINGS, states
from tests.support.ports import free_port
from tests.support.threads import PATIENCE, wait_until
from tests.support.workers import workers

__all__ = ["workers"]
pytestmark = on_postgresql
OUTBOX = {**SETTINGS, "LEASE": 3, "CONFIRM_TIMEOUT": 0.5, "SHUTDOWN_TIMEOUT": 1}


@pytest.fixture(autouse=True)
def _transport(database, outbox_settings):
    outbox_settings(**OUTBOX)


def order(count=1, **payload):
    with transaction.atomic():
        return [enqueue("invoice.issued", payload).message_id for _ in range(count)]


def start(workers, *arguments, outbox=OUTBOX, **more):
    return workers.outbox_consume(outbox, "--relay", "--consumers=ledger", *arguments, **more)


def pids(workers, what="handling"):
    return [each["pid"] for each in workers.diary.entries(what)]


def has_ended(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().split()[2] == "Z"
    except FileNotFoundError, ProcessLookupError:
        return True


def test_children_work_in_parallel_and_finish_their_handlers_after_sigterm(workers, tmp_path):
    alive, go_on = tmp_path / "alive", tmp_path / "go on"
    sent = order(2, do="wait", file=str(go_on))
    supervisor = start(workers, "--processes=2", f"--liveness-file={alive}")
    workers.diary.wait_for("handling", times=2)
    assert len({*pids(workers), supervisor.pid}) == 3
    assert alive.exists()
    supervisor.signal(signal.SIGTERM)
    for each in sent:
        supervisor.wait_for_line(f"because of SIGTERM, and waits for ledger: {each}")
    supervisor.wait_for_line("(processes: 2; threads each: 1; with a relay)")
    go_on.touch()
    assert supervisor.wait() == 0
    assert states() == [("done", 1)] * 2
    assert not alive.exists()


@pytest.mark.full
@pytest.mark.parametrize("arguments", [(), ("--processes=1", "--concurrency=2")])
def test_a_stopped_handler_is_not_retried_and_costs_no_other_an_attempt(
    workers, tmp_path, arguments
):
    [mistake] = order(do="wait", file=str(tmp_path / "never"))
    worker = start(workers, *arguments)
    workers.diary.wait_for("handling")
    order(do="wait", file=str(tmp_path / "go on"))
    workers.diary.wait_for("handling", times=2 if arguments else 1)
    with isolated_registry():
        consumer("invoice.#", name="ledger")(lambda message: None)
        assert stop(mistake, by="ada", timeout=PATIENCE) is StopOutcome.ROLLED_BACK
    (tmp_path / "go on").touch()
    order()
    workers.diary.wait_for("handled", times=2)
    assert worker.stop() == 0
    assert states() == [("discarded", 1), ("done", 1), ("done", 1)]


def test_a_child_that_dies_is_replaced(workers):
    order(do="die", until=2)
    supervisor = start(workers, "--processes=1")
    workers.diary.wait_for("handled")
    assert len(set(pids(workers))) == 2
    assert supervisor.stop() == 0


def test_recycling_waits_for_no_handler_abandons_none_and_keeps_the_counts(workers, tmp_path):
    port = free_port()
    order(do="wait", file=str(tmp_path / "go on"))
    options = ("--processes=1", "--concurrency=2", "--max-messages=2", f"--metrics-port={port}")
    supervisor = start(workers, *options)
    workers.diary.wait_for("handling")
    order(7)
    workers.diary.wait_for("handled", times=7)
    assert len(set(pids(workers))) >= 3
    (tmp_path / "go on").touch()

    def metrics():
        with urlopen(f"http://127.0.0.1:{port}/metrics", timeout=PATIENCE) as response:
            return response.read().decode()

    total = 'django_outbox_consumed_total{consumer="ledger",outcome="handled"} 8.0'
    wait_until(lambda: total in metrics(), "all are counted", every=0.3)
    assert metrics().count("django_outbox_database_up 1.0") == 1
    assert supervisor.stop() == 0
    assert states() == [("done", 1)] * 8


@pytest.mark.full
def test_a_child_is_recycled_above_the_memory_limit(workers):
    order(2)
    start(workers, "--processes=1", "--max-memory=300")
    workers.diary.wait_for("handled", times=2)
    order(do="leak", megabytes=300)
    workers.diary.wait_for("handled", times=3)
    order()
    workers.diary.wait_for("handled", times=4)
    *before, after = pids(workers)
    assert len(set(before)) == 1
    assert after not in before


@pytest.mark.full_except("9")
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGINT])
def test_no_child_outlives_the_supervisor(workers, number):
    order(do="sleep", seconds=600)
    supervisor = start(workers, "--processes=1")
    workers.diary.wait_for("handling")
    supervisor.signal_again(number)
    assert supervisor.wait() in (-signal.SIGKILL, 130)
    wait_until(lambda: has_ended(pids(workers)[0]), "the child has ended")


def impatient(workers, *arguments, **consumers):
    outbox = {**OUTBOX, "CONSUMERS": {"BACKOFF_BASE": 0.1, **consumers}}
    return workers.outbox_consume(outbox, "--relay", *arguments, CHILD_GRACE="0.7")


def test_an_interrupted_process_is_replaced_and_its_programs_end_after_its_healthy_handlers(
    workers, tmp_path
):
    wait = {"do": "start a program", "then": "wait", "file": str(tmp_path / "go on")}
    with transaction.atomic():
        enqueue("patient.work", wait)
    supervisor = impatient(workers, "--processes=1", "--concurrency=2", TIMEOUT=1.5)
    workers.diary.wait_for("program")
    order(**{**wait, "detached": True, "until": 2})
    workers.diary.wait_for("handled")
    [old, also_old, new], [program, detached] = pids(workers), pids(workers, "program")
    assert old == also_old != new
    assert not has_ended(program)
    (tmp_path / "go on").touch()
    wait_until(lambda: has_ended(program), "the program has ended")
    assert not has_ended(detached)
    os.killpg(detached, signal.SIGKILL)
    assert (states(), states("patient")) == ([("done", 2)], [("done", 1)])
    assert supervisor.stop() == 0


@pytest.mark.full
def test_programs_end_with_a_worker_that_dies_but_not_with_one_that_is_recycled(workers):
    order(do="start a program")
    start(workers, "--processes=1", "--max-messages=1")
    workers.diary.wait_for("handled")
    order(do="start a program", then="die", until=2)
    workers.diary.wait_for("program", times=2)
    healthy, orphaned = pids(workers, "program")
    wait_until(lambda: has_ended(orphaned) and has_ended(pids(workers)[0]), "both have ended")
    assert not has_ended(healthy)
    os.killpg(healthy, signal.SIGKILL)


@pytest.mark.full
def test_a_recycled_process_ends_its_pools(workers):
    order(do="keep pools")
    start(workers, "--processes=1", "--max-messages=1")
    workers.diary.wait_for("program", times=2)
    wait_until(lambda: all(map(has_ended, pids(workers, "program"))), "both have ended")


@pytest.mark.full
def test_a_forked_child_does_not_keep_the_transaction_of_a_killed_worker_open(workers):
    order(do="fork a detached child", then="die", until=2)
    start(workers, "--processes=1")
    workers.diary.wait_for("program")
    try:
        workers.diary.wait_for("handled")
    finally:
        os.kill(pids(workers, "program")[0], signal.SIGKILL)


@pytest.mark.full
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux can signal a group for a pipe")
def test_programs_end_if_the_supervisor_and_their_worker_are_both_killed(workers):
    order(do="start a program", then="sleep", seconds=600, same_group=True)
    start(workers, "--processes=1")
    workers.diary.wait_for("program")
    [worker], [program] = pids(workers), pids(workers, "program")
    supervisor = int(Path(f"/proc/{worker}/stat").read_text().rpartition(")")[2].split()[1])
    os.kill(worker, signal.SIGSTOP)  # It must not notice that its supervisor is gone.
    os.kill(supervisor, signal.SIGKILL)
    os.kill(worker, signal.SIGKILL)
    wait_until(lambda: has_ended(program), "the program has ended", patience=20)


@pytest.mark.full
def test_a_process_that_is_deadlocked_after_an_interruption_is_killed(workers):
    order(do="break logging", until=2)
    supervisor = impatient(workers, "--processes=1", TIMEOUT=1.5)
    supervisor.wait_for_line("because of an interrupted handler")
    order()
    workers.diary.wait_for("handled")
    assert supervisor.stop() == 0
    assert "Killed process" in supervisor.text
    assert has_ended(pids(workers)[0])


@pytest.mark.full
def test_a_lone_long_handler_runs_on_beside_a_new_process_but_two_are_interrupted(workers):
    order(do="sleep", seconds=600, until=2)
    supervisor = impatient(workers, "--processes=1", CONSUMER_TIMEOUT=1)
    supervisor.wait_for_line("because of a handler that runs for longer")
    order()
    workers.diary.wait_for("handled")
    first = Delivery.objects.get(is_running=True)
    later = Delivery.objects.filter(
        lease_token=first.lease_token,
        lease_expires_at__gt=first.lease_expires_at + timedelta(seconds=OUTBOX["LEASE"]),
    )
    wait_until(later.exists, "it has kept its delivery for a whole lease")
    order(do="sleep", seconds=600, until=2)
    wait_until(lambda: states() == [("done", 2), ("done", 1), ("done", 2)], "both were retried")


@pytest.mark.full
def test_a_process_writes_its_buffered_log_records_when_it_is_recycled(workers, tmp_path):
    log = tmp_path / "shop.txt"
    order(do="log in batches", file=str(log))
    start(workers, "--processes=1", "--max-messages=1")
    wait_until(lambda: log.exists() and log.read_text() == "booked\n", "the record is written")


@pytest.mark.full
def test_the_supervisor_reaps_children_that_it_has_not_started(workers, tmp_path):
    (tmp_path / "with_a_child.py").write_text(
        "from tests.transports.settings import *\n"
        f"print(os.posix_spawnp('true', ['true'], {{}}), file=open({str(tmp_path / 'pid')!r}, 'w'))"
    )
    options = (f"--pythonpath={tmp_path}", "--settings=with_a_child")
    start(workers, "--processes=1", *options).wait_for_line("Started process")
    zombie = Path("/proc", (tmp_path / "pid").read_text().strip())
    wait_until(lambda: not zombie.exists(), "it has been reaped")


@pytest.mark.full
def test_reload_ends_the_programs_of_a_handler_that_it_kills(workers):
    order(do="start a program", then="sleep", seconds=600)
    reloader = start(workers, "--reload")
    workers.diary.wait_for("program")
    assert reloader.stop() == 0
    assert "Killed process" in reloader.text
    wait_until(lambda: has_ended(pids(workers, "program")[0]), "it has ended", patience=20)


@pytest.mark.full
def test_reload_survives_a_syntax_error_at_the_start(workers, tmp_path):
    broken = tmp_path / "broken" / "models.py"
    broken.parent.mkdir()
    broken.write_text("def (")
    (tmp_path / "with_an_app.py").write_text(
        "from tests.transports.settings import *\nINSTALLED_APPS += ['broken']"
    )
    order()
    reloader = start(workers, "--reload", f"--pythonpath={tmp_path}", "--settings=with_an_app")
    reloader.wait_for_line("SyntaxError")
    broken.write_text("# repaired")
    workers.diary.wait_for("handled")
    assert reloader.stop() == 0


def test_a_mistake_in_the_setup_ends_the_supervisor(workers, tmp_path):
    empty = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "db"), "OPTIONS": {}}
    supervisor = workers.outbox_consume(OUTBOX, "--processes=2", database=empty)
    assert supervisor.wait() == 1
    assert "migrate" in supervisor.text


@pytest.mark.full
def test_only_a_signal_that_comes_a_second_after_the_first_ends_the_process(monkeypatch):
    exits = []
    monkeypatch.setattr(os, "_exit", exits.append)
    monkeypatch.setattr("django_outbox.runtime.stop.monotonic", lambda: now)
    now = 0
    with stop_on_signals() as stop:
        stop.set("the limit of 100 messages")
        now = 10
        signal.raise_signal(signal.SIGTERM)
        now = 10.9
        signal.raise_signal(signal.SIGTERM)
        assert exits == []
        now = 11.1
        signal.raise_signal(signal.SIGTERM)
    assert exits == [130]


def test_reload_restarts_the_worker_and_survives_a_syntax_error(workers, tmp_path):
    def change(text):
        module.write_text(f"from tests.transports.settings import *\n{text}")

    module = tmp_path / "changing_settings.py"
    change("")
    order()
    reloader = start(
        workers, "--reload", f"--pythonpath={tmp_path}", "--settings=changing_settings"
    )
    workers.diary.wait_for("handled")
    change("def (")
    reloader.wait_for_line("SyntaxError")
    change("# repaired")
    order()
    wait_until(lambda: Delivery.objects.done().count() == 2, "the new worker has run")
    assert reloader.stop() == 0
    assert len(set(pids(workers))) == 2
    assert all(map(has_ended, pids(workers)))


@pytest.mark.parametrize("option", ["--processes=2", "--reload"])
def test_once_is_refused_with_options_that_keep_the_command_running(option):
    with pytest.raises(CommandError, match="--once"):
        call_command("outbox_consume", "--once", option)
