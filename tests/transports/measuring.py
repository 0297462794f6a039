"""Note what the main process of a worker of ``observed_app`` learns of each failure."""

import pickle
import traceback

from celery.worker.request import Request

from tests.transports import observed_app


def note_failure(request, einfo, *args, **kwargs):
    frames = traceback.extract_tb(einfo.tb)
    details = {"size": len(pickle.dumps(einfo)), "text": einfo.traceback}
    observed_app.step(request.id, "reported", functions=[each.name for each in frames], **details)
    return on_failure(request, einfo, *args, **kwargs)


if observed_app.IS_WORKER:
    on_failure = Request.on_failure
    Request.on_failure = note_failure
