"""A task that ignores its interruption. Worker processes import this module."""

import time
from contextlib import suppress

from django_outbox.django_tasks import task_options
from tests.support.tasks import task


@task
@task_options(timeout=1.5, max_attempts=1)
def never_return():
    while True:
        with suppress(BaseException):
            time.sleep(1)
