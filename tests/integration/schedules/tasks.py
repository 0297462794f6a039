"""A task that records the time for which it was scheduled."""

from django_outbox import current_context
from tests.support.tasks import task

seen = []


@task
def report(kind, fails=False):
    seen.append((kind, current_context().scheduled_for))
    if fails:
        raise RuntimeError
