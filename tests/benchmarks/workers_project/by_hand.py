"""Run tasks with the library's relay and statements, but without its worker.

Each task gets its inbox row, its result and Django's two signals, through Django's transactions and cursors.
Nothing here handles a failure, a time limit, a pause, a tenant or a silent connection.
"""

import os
import threading
import time
from datetime import timedelta

from django.db import transaction
from django.tasks import TaskResult, TaskResultStatus, signals
from django.utils import timezone

from django_outbox.databases.claims import Lease
from django_outbox.databases.mysql_json import json_value
from django_outbox.deliveries.dispatch import CLAIM_SECONDS, MOST_ROWS, TASK_CONSUMER
from django_outbox.deliveries.table import Statement
from django_outbox.deliveries.vendors import store_for
from django_outbox.django_tasks.deliveries import _statement
from django_outbox.relay.loop import Relay
from django_outbox.runtime.stop import StopFlag
from tests.benchmarks.workers_project.tasks import WAIT, insert

TIMES = ("enqueued_at", "started_at", "last_attempted_at", "finished_at")


def run():
    threading.Thread(target=Relay().run, args=[StopFlag()], daemon=True).start()
    for _ in range(int(os.environ["BENCH_THREADS"]) - 1):
        threading.Thread(target=work, daemon=True).start()
    work()


def work():
    rows = max(1, min(int(CLAIM_SECONDS / WAIT), MOST_ROWS)) if WAIT else MOST_ROWS
    store = store_for()
    database = store.database
    database.prepare_inbox(is_on=True)
    sql, params = json_value(database.connection, '{"return_value": null}', "")
    result = Statement(*_statement(database, sql), ['["host:1"]', *params])
    while True:
        lanes = store.survey("consumer", [TASK_CONSUMER]).lanes
        lease = Lease.new(timedelta(minutes=1), "host:1")
        claimed = store.claim(lanes[0], rows, 10**7, lease) if lanes else []
        if not claimed:
            time.sleep(0.002)
            continue
        store.start(claimed[:1])
        for delivery, following in zip(claimed, [*claimed[1:], None], strict=True):
            message = delivery.message
            announce(signals.task_started, message, TaskResultStatus.RUNNING)
            with transaction.atomic():
                database.insert_new(
                    TASK_CONSUMER, [{"message_id": message.id, "topic": message.topic}]
                )
                insert.call(**message.payload["arguments"]["kwargs"])
                store.finish([delivery], following, result=result)
            announce(signals.task_finished, message, TaskResultStatus.SUCCESSFUL)


def announce(signal, message, status):
    result = TaskResult(
        task=insert,
        id=str(message.id),
        status=status,
        backend="default",
        errors=[],
        worker_ids=["host:1"],
        **dict.fromkeys(TIMES, timezone.now()),
        **message.payload["arguments"],
    )
    signal.send_robust(type(insert.get_backend()), task_result=result)
