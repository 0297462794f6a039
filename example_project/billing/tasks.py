"""Django's own tasks, with Django 6.0 or later: ``sum_up.enqueue(customer.pk)`` commits with its caller."""

from __future__ import annotations

from django.db.models import Sum
from django.tasks import task

from example_project.billing.models import Invoice


@task
def sum_up(customer_id: int | str) -> str:
    """What a customer owes: nobody waits for it at a page, who asks for the result has it."""
    issued = Invoice.objects.filter(customer__pk=customer_id, state=Invoice.State.ISSUED)
    return str(issued.aggregate(total=Sum("total", default=0))["total"])
