"""A shop with 60 durable tasks in five queues, whose workers have all stopped.

Call ``store_backlog()`` in a test that has the ``durable`` fixture.
"""

from datetime import timedelta

from django.utils import timezone

from tests.support.stored_calls import delivered, in_outbox

_ACTIONS = {
    "mail": ("send", "receipt reminder welcome newsletter digest survey"),
    "billing": ("create", "invoice refund payout charge statement voucher"),
    "reports": ("export", "sales stock taxes returns visits margins"),
    "search": ("index", "product brand review category order customer"),
    "celery": ("sync", "prices stock carriers rates accounts images"),
}
QUEUES = tuple(_ACTIONS)
#: The queue of each task.
TASKS = {
    f"{app}.tasks.{verb}_{noun}": queue
    for queue, (verb, nouns) in _ACTIONS.items()
    for app in ("shop", "partners")
    for noun in nouns.split()
}


def store_backlog(tasks=TASKS):
    """Store due calls of every task, and a few that are scheduled, retrying or dead."""
    now, minute = timezone.now(), timedelta(minutes=1)
    failed = {"last_cause": "raised", "started_at": now - 50 * minute}
    failed["last_attempted_at"] = now - 45 * minute
    for position, (task, queue) in enumerate(tasks.items()):
        since = now - (42 - position % 60 / 2) * minute
        in_outbox(task, 1 + 120 // (position + 1), queue, available_at=since, created_at=since)
        if position % 20 == 0:
            in_outbox(task, 4, queue, available_at=now + 60 * minute)
            delivered(task, 5, queue, status="done", attempts=1)
        if position % 30 == 12:
            error = "TimeoutError, attempt 3 of 3"
            delivered(task, 3, queue, status="dead", attempts=3, last_error=error, **failed)
        if position == 1:
            retry = {"available_at": now + 9 * minute, "last_error": "ConnectionError"}
            delivered(task, 2, queue, attempts=1, **retry, **failed)
