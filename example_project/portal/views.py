"""A customer's pages for webhooks.

The example's customers cannot log in, so staff open these pages for them. In your project, take the
customer from ``request.user`` instead of the URL.
"""

from __future__ import annotations

from django.contrib import messages
from django.contrib.auth.decorators import permission_required
from django.core.exceptions import BadRequest, ValidationError
from django.core.paginator import Paginator
from django.http import HttpRequest, HttpResponse
from django.shortcuts import get_object_or_404, redirect, render
from django.views.decorators.cache import never_cache
from django.views.decorators.debug import sensitive_post_parameters
from django.views.decorators.http import require_POST

from django_outbox import webhooks
from example_project.billing.models import Customer
from example_project.portal.forms import EndpointForm

acts_for_customers = permission_required("billing.change_customer", login_url="admin:login")


@sensitive_post_parameters()
@acts_for_customers
def endpoint_list(request: HttpRequest, customer_id: int) -> HttpResponse:
    """List the customer's endpoints, and add one."""
    customer = get_object_or_404(Customer, pk=customer_id)
    form = EndpointForm(request.POST or None)
    if form.is_valid():
        try:
            endpoint = webhooks.create_endpoint(owner=customer, **form.arguments())
        except ValidationError as error:
            form.add_error(None, error)
        else:
            return redirect("portal:endpoint", customer.pk, endpoint.pk)
    context = {"customer": customer, "endpoints": webhooks.endpoints_of(customer), "form": form}
    return render(request, "portal/endpoint_list.html", context)


@sensitive_post_parameters()
@never_cache
@acts_for_customers
def endpoint_detail(request: HttpRequest, customer_id: int, pk: int) -> HttpResponse:
    """Show an endpoint with its events, and change it."""
    customer = get_object_or_404(Customer, pk=customer_id)
    endpoint = get_object_or_404(webhooks.endpoints_of(customer), pk=pk)
    form = EndpointForm(
        request.POST or None, initial={"url": endpoint.url, "topics": endpoint.topics}
    )
    if form.is_valid():
        try:
            webhooks.update_endpoint(endpoint, **form.arguments())
        except ValidationError as error:
            form.add_error(None, error)
        else:
            return redirect("portal:endpoint", customer.pk, pk)
    events = Paginator(webhooks.events_of(endpoint), 20).get_page(request.GET.get("page"))
    context = {"customer": customer, "endpoint": endpoint, "form": form, "events": events}
    return render(request, "portal/endpoint_detail.html", context)


@require_POST
@acts_for_customers
def endpoint_action(request: HttpRequest, customer_id: int, pk: int) -> HttpResponse:
    """Carry out the action of one of the buttons on an endpoint's page."""
    customer = get_object_or_404(Customer, pk=customer_id)
    endpoint = get_object_or_404(webhooks.endpoints_of(customer), pk=pk)
    try:
        match request.POST.get("action"):
            case "retry":
                messages.success(request, f"Events to retry: {webhooks.retry_now(endpoint)}.")
            case "resend":
                if not webhooks.resend_event(endpoint, request.POST.get("event", "")):
                    messages.error(request, "The event is no longer stored.")
            case "test":
                webhooks.send_test_event(endpoint)
            case "resume":
                webhooks.resume_endpoint(endpoint)
            case "delete-token":
                webhooks.update_endpoint(endpoint, headers={})
            case "delete":
                webhooks.delete_endpoint(endpoint)
                return redirect("portal:endpoints", customer.pk)
            case _:
                raise BadRequest("Unknown action.")
    except ValidationError as error:
        messages.error(request, " ".join(error.messages))
    return redirect("portal:endpoint", customer.pk, pk)
