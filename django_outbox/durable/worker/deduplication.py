"""Keep Celery's ``worker_deduplicate_successful_tasks`` from losing the next steps of a call.

With that setting, the tracer skips a redelivered call whose success is in the result backend, and assumes
that its next steps were sent. But durable steps are stored only with the outcome, so they have ended with
the process. Such a call goes through the tracer again, and its result stands in for the function.
"""

from __future__ import annotations

from celery import states

from django_outbox.durable.run import Run


def prepare_repeat(run: Run, *, trusts_result: bool) -> bool:
    """Prepare the run of a redelivered call, and return whether the tracer may skip it.

    ``trusts_result`` says whether a success in the result backend proves that the function is done.
    """
    __traceback_hide__ = True
    task = run.task
    conf = run.task.app.conf
    acks_late = task.acks_late or conf.task_acks_late
    if not (conf.worker_deduplicate_successful_tasks and acks_late and task.app.backend.persistent):
        return False
    if trusts_result and not run.owed:
        return True
    run.request["delivery_info"]["redelivered"] = False  # It is set again for the function.
    if trusts_result:
        stored = task.backend.get_task_meta(run.request["id"], cache=False)
        if stored["status"] == states.SUCCESS:
            run.has_earlier_result = True
            run.returned = stored["result"]
    return False
