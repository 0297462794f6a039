"""Hold the reader just before or after its commit, so that the runner can kill or freeze it there.

The runner asks with the file ``hold-MOMENT``. The reader renames it to ``held-PID``, and waits until the
runner deletes it.

On PostgreSQL, one round trip stores and commits new events. The reader opens a transaction only if an event
is a duplicate, so the moment ``in_transaction`` sends it that way.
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
    if any(isinstance(each, str) and '"kind": "received"' in each for each in params or ()):
        return _hold_around_round_trip(partial(execute, sql, params, many, context))
    result = execute(sql, params, many, context)
    if sql.startswith("INSERT") and "outboxmessage" in sql and "received" in params:
        _hold("in_transaction")
        _hold("before_commit")
        context["connection"].on_commit(partial(_hold, "after_commit"))
    return result


def _hold_around_round_trip(execute):
    _hold("before_commit")
    result = execute()
    _hold("after_commit")
    return result


def allow_transactions():
    """Let the reader skip the single round trip while the runner waits for a transaction."""
    from django_outbox.deliveries.receiving import DurableInbox  # It needs the models.

    write_new = DurableInbox._write_new

    def write_unless_awaited(*arguments):
        is_awaited = (settings.FOLDER / "hold-in_transaction").exists()
        return None if is_awaited else write_new(*arguments)

    DurableInbox._write_new = write_unless_awaited


def _hold(moment):
    answer = settings.FOLDER / f"held-{os.getpid()}"
    try:
        (settings.FOLDER / f"hold-{moment}").rename(answer)
    except FileNotFoundError:
        return
    while answer.exists():
        time.sleep(0.05)
