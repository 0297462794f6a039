"""The commands in a process that lacks what Windows lacks. No test runs on Windows itself."""

import pytest

from tests.support.small_project import SETTINGS, small_project

#: It is imported with the settings, so before this package.
IMITATION = """
import os, select, selectors, signal, socket, stat, sys

MISSING = {
    os: "fork register_at_fork setsid setpgid killpg getpgid getpgrp waitid WNOHANG WNOWAIT nice",
    select: "poll epoll",
    signal: "SIGKILL SIGURG SIGALRM SIGHUP SIGCHLD SIGUSR1 SIGQUIT pthread_kill pthread_sigmask alarm",
    socket: "AF_UNIX SOCK_NONBLOCK TCP_INFO",
}
pair, real_select = socket.socketpair, select.select
socket.socketpair = lambda: pair(1)
for module, names in MISSING.items():
    for name in names.split():
        vars(module).pop(name, None)
sys.modules["resource"] = sys.modules["fcntl"] = None


def select_sockets(reading, writing, failing, timeout=None):
    numbers = [each if isinstance(each, int) else each.fileno() for each in (*reading, *writing)]
    if not numbers or not all(stat.S_ISSOCK(os.fstat(each).st_mode) for each in numbers):
        raise OSError(10038, "not a socket")
    return real_select(reading, writing, failing, timeout)


class Selector(selectors.SelectSelector):
    _select = staticmethod(select_sockets)


select.select, selectors.DefaultSelector = select_sockets, Selector
"""
PROJECT = """
import imitation
INSTALLED_APPS += ["django_outbox", "shop"]
OUTBOX = {
    "SOURCE": "/shop",
    "PUBLISHERS": {"default": {"BACKEND": "django_outbox.publishers.database.DatabasePublisher"}},
}
"""
CONSUMERS = """
import signal, time
from django_outbox.consumers import consumer

@consumer("order.placed", name="ledger", timeout=0.2, retry=[0.1])
def book(message):
    while message.attempt == 1:
        time.sleep(0.01)
    print("handled at attempt", message.attempt)
    signal.raise_signal(signal.SIGINT)
"""
ENQUEUE = """
from django.db import transaction
from django_outbox import enqueue
with transaction.atomic():
    enqueue("order.placed", {})
"""
STOP_WHEN_IDLE = """
import signal
from django_outbox.runtime.stop import StopFlag

def stop_afterwards(owner, wait):
    def waiting(*args):
        result = wait(*args)
        if owner.wait is waiting and args[1] > 0:
            owner.wait = wait
            signal.raise_signal(signal.SIGINT)
        return result
    owner.wait = waiting

stop_afterwards(StopFlag, StopFlag.wait)
"""
CELERY = """
import sys
del sys.modules["resource"], sys.modules["fcntl"]  # Celery decides by sys.platform.
from django_outbox.celery_workers.heartbeats.datagrams import datagram_pair
reading, writing = datagram_pair()
writing.send(b"a"), writing.send(b"b")
assert reading.recv(9) == b"a"
"""


@pytest.mark.thorough
def test_the_relay_and_a_worker_run_wait_and_stop(tmp_path, no_forks):
    with small_project(tmp_path, "sqlite") as project:
        project.write("imitation.py", IMITATION)
        project.write("settings.py", SETTINGS + PROJECT)
        project.write("shop/consumers.py", CONSUMERS)
        printed = project.run(
            "$ migrate",
            ENQUEUE,
            "$ outbox_consume --relay --concurrency 2",
            STOP_WHEN_IDLE,
            "$ outbox_relay",
            CELERY,
        )

    assert "TimeLimitExceeded" in printed
    assert "handled at attempt 2" in printed
