"""A project that holds a lock around each query of a worker's main process. Give it to ``--include``."""

import os
import threading
import time
from pathlib import Path

from celery import shared_task, signals
from celery.worker.control import inspect_command
from django.db.backends.signals import connection_created

_main, _held = os.getpid(), []


def _note(name, line):
    with Path(os.environ["CHILD_DIARY"]).with_name(name).open("a") as file:
        file.write(f"{line}\n")


def _measure(execute, *arguments):
    _held.append("lock")
    try:
        time.sleep(0.01 if os.getpid() == _main else 0)
        return execute(*arguments)
    finally:
        _held.pop()


def _install(connection, **kwargs):
    if _measure not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _measure)


connection_created.connect(_install)


@signals.worker_process_init.connect
def _note_fork(**kwargs):
    _note("forks", "locked" if _held else "clean")


@shared_task(name="count")
def count(number):
    _note("counted", number)


@inspect_command()
def own_threads(state):
    return [each.name for each in threading.enumerate() if each is not threading.main_thread()]
