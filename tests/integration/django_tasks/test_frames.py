"""The way from an attempt to a task's function stays short enough to read in a traceback."""

import traceback

from django_outbox.deliveries.destinations import store_consumers
from tests.support.deliveries import SETTINGS, consume
from tests.support.tasks import task


@task
def callers():
    return [frame.name for frame in traceback.extract_stack()]


def test_ten_frames_lead_from_a_worker_to_a_task(project, outbox_settings):
    outbox_settings(**SETTINGS)
    store_consumers()
    result = callers.enqueue()
    consume()
    result.refresh()
    names = result.return_value
    assert names[names.index("run_alone") + 1 :] == [
        "_dispose",
        "_deliver",
        "execute",
        "process",
        "apply",
        "apply_once",
        "invoke",
        "call",  # Framework.call()
        "call",  # Django's Task.call()
        "callers",
    ]
