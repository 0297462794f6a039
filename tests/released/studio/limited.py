try:
    from django.tasks import task
except ImportError:
    from django_tasks import task

from django_outbox.django_tasks import task_options

from crm.consumers import note
from studio.tasks import NO_ID


@task
@task_options(max_rate="1/h")
def hourly(text):
    note("hourly", NO_ID, text)


@task
@task_options(max_concurrency=1)
def single(text):
    note("single", NO_ID, text)


@task
def unlimited(text):
    note("unlimited", NO_ID, text)
