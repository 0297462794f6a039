"""Let the report of a pool process reach the keeper, even if the worker loses its broker meanwhile.

A report with a traceback can be larger than a pipe's buffer. Celery's event loop reads it in parts, and
drops the parts that it has read when it reconnects. The call would then seem to run forever, and an outcome
in the report would be lost.

So the loop waits for the rest of a report. A process that is killed while it sends one delays the loop by
two seconds.
"""

from __future__ import annotations

from typing import Any, Final

from celery import bootsteps

from django_outbox.brokers.celery import compat

#: The seconds for which the event loop waits for the next part. Only a killed or frozen process needs them.
_PATIENCE: Final = 2.0


class ReadsWholeReports(bootsteps.Step):
    """A Celery bootstep that makes the event loop finish reading a report before it does anything else."""

    requires = ("celery.worker.components:Pool",)

    def create(self, worker: Any) -> None:
        compat.read_whole_reports(worker.pool, _PATIENCE)
