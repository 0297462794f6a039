"""A client that asks to sort by an encrypted field is refused."""

from __future__ import annotations

import django_filters
import pytest
from django.contrib import admin
from django.contrib.admin.options import IncorrectLookupParameters
from django.contrib.auth.models import User
from django.core.exceptions import BadRequest
from django.db.models import F
from django.http import QueryDict
from django.test import RequestFactory
from rest_framework import filters, generics, pagination, serializers
from rest_framework.request import Request

from tests.encryptionapp.models import Customer, Order


@pytest.fixture(autouse=True)
def orders(database):
    for number, name in enumerate("abc"):
        customer = Customer.objects.create(name=name, tax_id=str(number))
        Order.objects.create(customer=customer, number=number)


class OrderSerializer(serializers.ModelSerializer):
    tax_id = serializers.CharField(source="customer.tax_id")

    class Meta:
        model = Order
        fields = ["number", "tax_id"]


class Pages(pagination.CursorPagination):
    page_size = 10
    ordering = "number"


@pytest.mark.parametrize(
    "ordering_fields", [None, "__all__", ["number", "customer__tax_id", "copy"]]
)
@pytest.mark.parametrize("pages", [None, Pages])
def test_rest_framework_refuses_an_encrypted_field_in_the_ordering(ordering_fields, pages):
    class View(generics.ListAPIView):
        queryset = Order.objects.annotate(copy=F("customer__notes"))
        serializer_class = OrderSerializer
        filter_backends = [filters.OrderingFilter]
        pagination_class = pages

    View.ordering_fields = ordering_fields
    name = "copy" if ordering_fields == "__all__" else "-customer__tax_id"
    response = View.as_view()(RequestFactory().get("/", {"ordering": f"{name},-number"}))
    assert response.status_code == 400
    assert response.data["ordering"][0].code == "encrypted"
    # As on a plain column, the framework ignores a field that the view does not offer.
    data = View.as_view()(RequestFactory().get("/", {"ordering": "customer__surname,-number"})).data
    assert [row["number"] for row in (data["results"] if pages else data)] == [2, 1, 0]
    request = Request(RequestFactory().get("/"))
    view = View(request=request)
    context = filters.OrderingFilter().get_template_context(request, view.get_queryset(), view)
    assert name not in dict(context["options"])


def test_django_filter_refuses_an_encrypted_field_in_the_ordering():
    class Filters(django_filters.FilterSet):
        ordering = django_filters.OrderingFilter(fields={"tax_id": "vat", "name": "name"})

    def names(ordering, request=None):
        rows = Customer.objects.order_by("-name")
        found = Filters({"ordering": ordering}, rows, request=request).qs
        return "".join(customer.name for customer in found)

    assert names("name") == "abc"
    assert names("") == "cba"
    with pytest.raises(BadRequest):
        names("-vat,name")
    with pytest.raises(serializers.ValidationError, match="ordering"):
        names("vat", Request(RequestFactory().get("/")))


@pytest.mark.parametrize("column", [1, 2, 3])
def test_the_admin_neither_offers_nor_accepts_an_encrypted_column(column):
    class OrderAdmin(admin.ModelAdmin):
        list_display = ["number", "customer__tax_id", "by_name", "by_expression"]
        actions = None

        @admin.display(ordering="-customer__notes")
        def by_name(self, order):
            return ""

        @admin.display(ordering=F("customer__notes").desc())
        def by_expression(self, order):
            return ""

    request = RequestFactory().get("/", {"o": f"{column}.0"})
    request.user = User(is_superuser=True)
    with pytest.raises(IncorrectLookupParameters):
        OrderAdmin(Order, admin.site).get_changelist_instance(request)
    request.GET = QueryDict("o=0")
    changelist = OrderAdmin(Order, admin.site).get_changelist_instance(request)
    assert changelist.sortable_by == ["number"]
    assert [order.number for order in changelist.result_list] == [0, 1, 2]
