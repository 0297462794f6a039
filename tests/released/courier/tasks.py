try:
    from django.tasks import task
except ImportError:
    from django_tasks import task

from django_outbox.django_tasks import task_options

from clock.tasks import NO_ID
from crm.consumers import note


@task
@task_options(max_rate="100/s", max_concurrency=1)
def track(text):
    note("track", NO_ID, text)
