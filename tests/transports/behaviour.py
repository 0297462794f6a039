"""What the consumers of transport tests do: book an amount, and then whatever the message asks for."""

from __future__ import annotations

import ctypes
import json
import logging
import multiprocessing
import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from datetime import timedelta
from logging.handlers import MemoryHandler
from pathlib import Path
from typing import Any

from django.db import connection, transaction
from django.db.models import F

from django_outbox import Message, enqueue
from django_outbox.exceptions import PostponeMessage, RejectMessage
from tests.testapp.models import Balance, LedgerEntry

PATIENCE = 60
_leaked: list[object] = []


def act(message: Message) -> None:
    """Handle one message as its payload says.

    ``amount`` is booked; ``do`` and ``until`` say what happens besides, as long as the attempt is
    below ``until``. The diary says "handled" when it is committed.
    """
    order: dict[str, Any] = message.payload
    note("handling", message)
    book(message, order.get("amount", 1))
    if message.attempt < order.get("until", 1_000_000):
        misbehave(order.get("do", ""), order, message)
    transaction.on_commit(lambda: note("handled", message))


def book(message: Message, amount: int) -> None:
    LedgerEntry.objects.create(account="sales", reference=str(message.id), amount=amount)
    Balance.objects.filter(account="sales").update(amount=F("amount") + amount)


def misbehave(do: str, order: dict[str, Any], message: Message) -> None:
    match do:
        case "raise":
            raise ValueError(order.get("name"))
        case "reject":
            raise RejectMessage("its account is closed")
        case "postpone":
            raise PostponeMessage(timedelta(seconds=order.get("seconds", 0.1)), "too early")
        case "exit":
            sys.exit(1)
        case "die":
            os.kill(os.getpid(), signal.SIGKILL)
        case "die after commit":
            transaction.on_commit(lambda: die_after_commit(message))
        case "enqueue":
            enqueue("receipt.printed", {"for": str(message.id)})
        case "sleep":
            time.sleep(order["seconds"])
        case "query":
            with connection.cursor() as cursor:
                note("querying", message)
                cursor.execute("SELECT pg_sleep(%s)", [order["seconds"]])
        case "hang":
            hang(order["seconds"])
        case "never return":
            never_return()
        case "freeze":  # Compiled code that keeps the interpreter's lock.
            while True:
                ctypes.PyDLL(None).sleep(600)
        case "keep pools":
            fork = multiprocessing.get_context("fork")
            _leaked.append(executor := ProcessPoolExecutor(1, fork))
            note("program", message, executor.submit(os.getpid).result())
            (daemon := fork.Process(target=time.sleep, args=[600], daemon=True)).start()
            note("program", message, daemon.pid)
        case "fork a detached child":
            if not (pid := os.fork()):
                os.setsid()
                time.sleep(600)
            while os.getsid(pid) != pid:
                time.sleep(0.01)
            note("program", message, pid)
            misbehave(order["then"], order, message)
        case "start a program":
            start_program(order, message)
            misbehave(order.get("then", ""), order, message)
        case "break logging":  # Like any lock that an interrupted library has left taken.
            logging.getLogger("django_outbox.consumers").addFilter(lambda _: time.sleep(600))
            time.sleep(PATIENCE)
        case "log in batches":
            log = logging.getLogger("shop")
            log.addHandler(MemoryHandler(100, target=logging.FileHandler(order["file"])))
            log.warning("booked")
        case "leak":
            _leaked.append(b"x" * order["megabytes"] * 2**20)
        case "wait":
            wait_for_file(Path(order["file"]))
        case "wait to be killed":
            note("waiting", message)
            never_return()
        case "wait and raise":
            wait_for_file(Path(order["file"]))
            raise ValueError(order.get("name"))
        case "wait and reject":
            wait_for_file(Path(order["file"]))
            raise RejectMessage("its account is closed")


def start_program(order: dict[str, Any], message: Message) -> None:
    command = ["timeout", str(PATIENCE), "sleep", str(PATIENCE)]  # It leaves the process group.
    stays = order.get("same_group", False)
    program = subprocess.Popen(
        command[2:] if stays else command, start_new_session=order.get("detached", False)
    )
    while not stays and os.getpgid(program.pid) != program.pid:
        time.sleep(0.01)
    note("program", message, program.pid)


def die_after_commit(message: Message) -> None:
    note("committed", message)
    os.kill(os.getpid(), signal.SIGKILL)


def hang(seconds: float) -> None:
    """Take no notice of a soft time limit."""
    ends = time.monotonic() + seconds
    while (left := ends - time.monotonic()) > 0:
        try:
            time.sleep(left)
        except Exception:
            continue


def never_return() -> None:
    while True:
        with suppress(BaseException):
            time.sleep(PATIENCE)


def wait_for_file(path: Path) -> None:
    ends = time.monotonic() + PATIENCE
    while not path.exists() and time.monotonic() < ends:
        time.sleep(0.01)


def note(what: str, message: Message, pid: int | None = None) -> None:
    """One line in the diary of the test: appended in one write, so that processes do not mix."""
    path = os.environ.get("CHILD_DIARY")
    if path:
        entry = {
            "what": what,
            "id": str(message.id),
            "attempt": message.attempt,
            "pid": pid or os.getpid(),
            "topic": message.topic,
        }
        descriptor = os.open(path, os.O_APPEND | os.O_CREAT | os.O_WRONLY)
        try:
            os.write(descriptor, (json.dumps(entry) + "\n").encode())
        finally:
            os.close(descriptor)
