"""Add a failing consumer task to ``observed_app``, and note what the main process learns of each failure."""

import pickle
import traceback

from celery.worker.request import Request

from django_outbox.contrib.celery import ConsumerTask
from tests.transports import observed_app


def fail(message):
    raise ValueError


def add_failing_consumer(app):
    return app.task(name="fail", base=ConsumerTask, retry_schedule=[600], shared=False)(fail)


def note_failure(request, einfo, *args, **kwargs):
    frames = traceback.extract_tb(einfo.tb)
    details = {"size": len(pickle.dumps(einfo)), "text": einfo.traceback}
    observed_app.step(request.id, "reported", functions=[each.name for each in frames], **details)
    return on_failure(request, einfo, *args, **kwargs)


if observed_app.IS_WORKER:
    add_failing_consumer(observed_app.app)
    on_failure = Request.on_failure
    Request.on_failure = note_failure
