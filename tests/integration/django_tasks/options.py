"""Tasks with their own options, and the check of those options."""

import time

from django.core.checks import run_checks

from django_outbox.django_tasks import task_options
from tests.integration.django_tasks import tasks
from tests.integration.django_tasks.tasks import Refused
from tests.support.tasks import task
from tests.support.threads import PATIENCE


@task
@task_options(retry=[0, 0])
def impatient():
    raise Refused


@task
@task_options(timeout=0.2, max_attempts=1)
def hang():
    tasks.book.call("ledger")
    time.sleep(PATIENCE)


def problems():
    return [each.msg for each in run_checks() if each.id == "django_outbox.E043"]
