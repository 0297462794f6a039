"""The shop's Django task. This module needs Django 6.0 or later."""

from threading import get_ident

from django.tasks import task

from django_outbox.runtime.limits import running_in
from tests.faults.seeded.shop.handling import work


@task(takes_context=True)
def invoice(context, fate, customer):
    # context.attempt also counts the calls that use up no attempt, such as one during an outage.
    [message] = running_in(get_ident()).messages
    work("django-tasks", context.task_result.id, message.attempt, fate, customer)
