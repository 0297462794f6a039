"""The shop's Django task. This module needs Django 6.0 or later."""

from django.tasks import task

from tests.faults.seeded.shop.handling import work


@task(takes_context=True)
def invoice(context, fate, customer):
    work("django-tasks", context.task_result.id, context.attempt, fate, customer)
