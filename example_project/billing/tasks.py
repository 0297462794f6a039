"""Django's own tasks, with Django 6.0 or later: ``sum_up.enqueue(customer.pk)`` commits with its caller."""

from __future__ import annotations

from django.tasks import task

from example_project.billing.models import Invoice


@task
def sum_up(customer_id: int | str) -> str:
    """Return the total that a customer owes. Callers read it from the task's result."""
    issued = Invoice.objects.filter(customer__pk=customer_id, state=Invoice.State.ISSUED)
    # Not aggregate(), which MongoDB's backend cannot run inside a transaction.
    return str(sum(invoice.total or 0 for invoice in issued.only("total")))
