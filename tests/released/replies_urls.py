from datetime import timedelta

from django.http import JsonResponse
from django.urls import path

from django_outbox.consumers import idempotent_request

from shop.models import Order


@idempotent_request(expires=timedelta(days=25 * 365))
def place_order(request):
    order = Order.objects.create(reference=f"order {Order.objects.count() + 1}")
    return JsonResponse({"order": order.reference, "who": request.POST["who"]}, status=201)


urlpatterns = [path("orders/", place_order)]
