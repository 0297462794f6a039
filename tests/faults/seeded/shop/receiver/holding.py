"""Hold the reader just before or after its commit, so that the runner can kill or freeze it there.

The runner asks with the file ``hold-MOMENT``. The reader renames it to ``held-PID``, and waits until the
runner deletes it. This uses only Django's instrumentation of queries.
"""

import os
import time
from functools import partial

from django.conf import settings


def watch(connection, **kwargs):
    """Wrap the statements of a new connection."""
    if _hold_after_insert not in connection.execute_wrappers:
        # An enclosing execute_wrapper() block removes the last wrapper when it ends.
        connection.execute_wrappers.insert(0, _hold_after_insert)


def _hold_after_insert(execute, sql, params, many, context):
    result = execute(sql, params, many, context)
    if sql.startswith("INSERT") and "outboxmessage" in sql and "received" in params:
        _hold("before_commit")
        context["connection"].on_commit(partial(_hold, "after_commit"))
    return result


def _hold(moment):
    answer = settings.FOLDER / f"held-{os.getpid()}"
    try:
        (settings.FOLDER / f"hold-{moment}").rename(answer)
    except FileNotFoundError:
        return
    while answer.exists():
        time.sleep(0.05)
