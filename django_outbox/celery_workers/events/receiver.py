"""Receiving events from RabbitMQ alongside the tasks of a Celery worker.

The worker runs ``outbox_consume`` as a child process, restarts it if it exits, and stops it on
shutdown. docs/howto/rabbitmq.md describes this setup.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Sequence
from typing import Any, Final

from celery import Celery, bootsteps
from django.conf import settings

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.log import logger
from django_outbox.conf import outbox_settings
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.messages.policies import retry_delay

__all__ = ["install"]


#: How often to check that the receiver process is running, in seconds.
_CHECK_INTERVAL: Final = 1.0
#: If a receiver has run for this many seconds, the restart delay is reset to its minimum.
_STABLE_AFTER: Final = 60.0


def install(
    app: Celery, *, queues: Sequence[str], consumers: Sequence[str] = (), prefetch: int = 100
) -> None:
    """Make every worker of the Celery app run ``outbox_consume`` as a child process.

    Call this function in the module that creates the app. Each call with different queues or
    consumers adds another process. The names are checked when a worker starts, and the worker exits
    with ``ImproperlyConfiguredOutbox`` if they are wrong.

    :param app: The project's Celery app.
    :param queues: The names of the queues to read.
    :param consumers: The names of the consumers to run. By default, all consumers of the queues
        run.
    :param prefetch: The maximum number of messages to fetch in advance from each queue.
    :raises ImproperlyConfiguredOutbox: ``queues`` is empty, or ``queues`` or ``consumers`` is a
        string instead of a list.
    """
    if isinstance(queues, str) or not queues:
        raise ImproperlyConfiguredOutbox('install(): queues must be a list of names: ["ledger"].')
    if isinstance(consumers, str):
        raise ImproperlyConfiguredOutbox('install(): consumers must be a list: ["ledger"].')

    # Celery identifies a bootstep by its name, so two identical calls start only one receiver.
    for_whom = ", ".join(consumers) or "all consumers"

    class Receiving(_Receiving):
        name = f"django_outbox receiving from {', '.join(queues)} for {for_whom}"
        options = (tuple(queues), tuple(consumers), prefetch)

    app.steps["worker"].add(Receiving)


class _Receiving(bootsteps.StartStopStep):
    """A Celery bootstep that keeps one ``outbox_consume`` process running while the worker runs.

    That child process is called the receiver.
    """

    requires = ("celery.worker.components:Timer",)
    options: tuple[tuple[str, ...], tuple[str, ...], int]

    def __init__(self, worker: Any, **kwargs: Any) -> None:
        super().__init__(worker, **kwargs)
        self._process: subprocess.Popen[bytes] | None = None
        self._timer: Any = None
        self._failures = 0
        self._started_at = 0.0
        self._restart_at = 0.0

    def start(self, worker: Any) -> None:
        """Start the ``outbox_consume`` process, and a timer that restarts it if it exits."""
        # Imported here because it needs models, and the Celery app is loaded before Django's apps.
        from django_outbox.publishers.registry import receiver_for

        receiver_for(*self.options)  # This raises if the options are wrong.
        self._launch()
        self._timer = worker.timer.call_repeatedly(_CHECK_INTERVAL, self._restart_if_ended)

    def close(self, worker: Any) -> None:
        """Ask the ``outbox_consume`` process to finish its current message and exit.

        Celery calls this when a shutdown begins, so the process stops while the worker finishes its
        tasks.
        """
        if self._timer is not None:
            self._timer.cancel()
        if process := self._running:
            process.terminate()

    def stop(self, worker: Any) -> None:
        """Wait for ``outbox_consume`` to exit, or kill it if the worker must stop immediately."""
        while self._running:
            if compat.is_terminating():
                self.terminate(worker)
            time.sleep(0.05)

    def terminate(self, worker: Any) -> None:
        """Kill the ``outbox_consume`` process. RabbitMQ redelivers its unacknowledged messages."""
        if process := self._running:
            process.kill()
            process.wait()

    @property
    def _running(self) -> subprocess.Popen[bytes] | None:
        """The ``outbox_consume`` process if it is running, or else None."""
        if self._process and self._process.poll() is None:
            return self._process
        return None

    def _launch(self) -> None:
        self._process = subprocess.Popen(  # noqa: S603 - our own command
            _command(*self.options), env=_environment(), stdin=subprocess.DEVNULL
        )
        self._started_at = time.monotonic()
        self._restart_at = 0.0
        logger.info(
            "The receiver %d has started: %s.",
            self._process.pid,
            self.name,
            extra={"event": "receiver_started", "receiver": self._process.pid},
        )

    def _restart_if_ended(self) -> None:
        """Restart ``outbox_consume`` if it has exited, with a delay that grows with each failure.

        ``OUTBOX["BREAKER_CAP"]`` limits the delay.
        """
        if self._running or self._process is None:
            return
        now = time.monotonic()
        if self._restart_at:
            if now >= self._restart_at:
                self._launch()
            return
        if now - self._started_at > _STABLE_AFTER:
            self._failures = 0
        self._failures += 1
        delay = retry_delay(self._failures, outbox_settings().outage).total_seconds()
        self._restart_at = now + delay
        logger.error(
            "The receiver %d exited with code %s. It will be restarted in %.1f s.",
            self._process.pid,
            self._process.returncode,
            delay,
            extra={"event": "receiver_ended", "receiver": self._process.pid},
        )


def _command(queues: Sequence[str], consumers: Sequence[str], prefetch: int) -> list[str]:
    names = [argument for queue in queues for argument in ("--queue", queue)]
    return [
        sys.executable,
        *("-m", "django", "outbox_consume"),
        *names,
        *("--consumers", ",".join(consumers)),
        *("--prefetch", str(prefetch)),
        *("--parent", str(os.getpid())),
    ]


def _environment() -> dict[str, str]:
    module = settings.SETTINGS_MODULE
    if not module:
        raise ImproperlyConfiguredOutbox(
            "install(): the receiver runs in a separate process, which must be able to load the"
            " settings. Set DJANGO_SETTINGS_MODULE instead of calling settings.configure()."
        )
    path = [entry or os.getcwd() for entry in sys.path]  # noqa: PTH109 - as Python writes it
    return {**os.environ, "DJANGO_SETTINGS_MODULE": module, "PYTHONPATH": os.pathsep.join(path)}
