"""Every request of a typical project gets the same answer with and without durable tasks."""

import asyncio
import os

import pytest
from django.core.files.uploadedfile import SimpleUploadedFile
from django.core.mail import EmailMessage
from django.db import IntegrityError, connection, transaction
from django.http import JsonResponse
from django.test import AsyncClient, Client
from django.urls import path

from django_outbox.brokers.celery.project import project_app
from tests.support.databases import on_postgresql_and_mysql
from tests.support.durable_shop import book, booked
from tests.testapp.models import LedgerEntry

pytest.importorskip("rest_framework")

from rest_framework import exceptions, views
from rest_framework.response import Response

pytestmark = pytest.mark.slow


def call(name, *args):
    project_app().tasks[name].delay(*args)


class View(views.APIView):
    authentication_classes = permission_classes = ()

    def handle_exception(self, error):
        response = super().handle_exception(error)
        call("shop.audit", response.status_code)
        return response


class Orders(View):
    def get(self, request):
        with connection.cursor() as cursor:
            cursor.execute("SET TRANSACTION READ ONLY")
        call("shop.audit", 200)
        return Response({"orders": booked()})

    def post(self, request):
        if "invoice" not in request.data:
            raise exceptions.ValidationError("The invoice is missing.")
        try:
            LedgerEntry.objects.create(pk=7, amount=1)
        except IntegrityError:
            call("shop.audit", 409)
            return Response({}, status=409)
        call("shop.mail", request.data["invoice"].read())
        return Response({}, status=201)


@transaction.non_atomic_requests
async def ping(request):
    call("shop.audit", 202)
    return JsonResponse({}, status=202)


urlpatterns = [path("orders", Orders.as_view()), path("ping", ping)]


def answers(invoice):
    client = Client()
    responses = [
        client.post("/orders", {"invoice": SimpleUploadedFile("a.pdf", invoice)}),
        client.post("/orders", {"invoice": SimpleUploadedFile("b.pdf", b"again")}),
        client.post("/orders"),
        client.get("/orders"),
        client.get("/ping"),
        asyncio.run(AsyncClient().get("/ping")),
    ]
    LedgerEntry.objects.all().delete()
    return [(each.status_code, each.json()) for each in responses]


@on_postgresql_and_mysql
def test_every_request_gets_the_answer_that_it_got_before(
    durable, settings, monkeypatch, mailoutbox
):
    settings.ROOT_URLCONF, settings.MIDDLEWARE = __name__, []
    settings.MAILERS = {"default": {"BACKEND": "django.core.mail.backends.locmem.EmailBackend"}}
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", True)
    durable.task("shop.audit")(book)

    @durable.task("shop.mail")
    def mail(invoice):
        EmailMessage(to=["ada@example.com"], attachments=[("a.pdf", invoice)]).send()

    invoice = os.urandom(3_000_000)
    durable.configure()
    before = answers(invoice)
    assert [status for status, _ in before] == [201, 409, 400, 200, 202, 202]
    assert len(durable.work()) == 6

    durable.configure(DURABLE=["#"])
    assert answers(invoice) == before
    assert durable.work() == []
    assert sorted(booked()) == [200, 202, 202, 400, 409]
    assert [each.attachments[0].content == invoice for each in mailoutbox] == [True]
