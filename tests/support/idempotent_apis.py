"""@idempotent_request in every place where people put it in Django REST framework and django-ninja."""

from __future__ import annotations

from asgiref.sync import sync_to_async
from django.http import JsonResponse
from django.urls import path
from django.utils.decorators import method_decorator
from django.views import View
from ninja import NinjaAPI, Router, Schema
from ninja.decorators import decorate_view
from ninja.errors import HttpError
from rest_framework import decorators, exceptions, parsers, routers, views, viewsets
from rest_framework.response import Response

from django_outbox.consumers import idempotent_request
from tests.testapp.models import LedgerEntry


class Refused(exceptions.APIException, HttpError):
    """An exception that both frameworks convert into a response with this status."""

    def __init__(self, status):
        exceptions.APIException.__init__(self)
        self.status_code = status


def book(item):
    """Book the item. If it is "raise 409", for example, then raise that status."""
    entry = LedgerEntry.objects.create(account="orders", reference="api")
    if item.startswith("raise "):
        raise Refused(int(item.removeprefix("raise ")))
    return {"order": entry.pk, "item": item}


abook = sync_to_async(book)


def place(request):
    return Response(book(request.data["item"]), status=201)


class Method(View):
    @idempotent_request
    def post(self, request):
        return JsonResponse(book("tea"))


class AsyncMethod(View):
    @idempotent_request
    async def post(self, request):
        return JsonResponse(await abook("tea"))


class AsyncDispatch(View):
    @idempotent_request
    def dispatch(self, request, *args, **kwargs):
        return super().dispatch(request, *args, **kwargs)

    async def post(self, request):
        return JsonResponse(await abook("tea"))


# Django REST framework.


class Post(views.APIView):
    @idempotent_request
    def post(self, request):
        return place(request)


@method_decorator(idempotent_request, name="post")
class NamedPost(views.APIView):
    def post(self, request):
        return place(request)


@method_decorator(idempotent_request, name="dispatch")
class Twice(Post):
    pass


@method_decorator(idempotent_request, name="dispatch")
class OwnErrors(views.APIView):
    def post(self, request):
        return place(request)

    def handle_exception(self, exc):
        return Response(status=exc.status_code)

    def finalize_response(self, request, response, *args, **kwargs):
        return JsonResponse({"data": response.data}, status=response.status_code)


def conflict(request):
    return JsonResponse(book("tea"), status=409)


@decorators.api_view(["POST"])
def refuse(request):
    raise Refused(404)


def recover(request):
    assert refuse(request).status_code == 404
    return JsonResponse(book("tea"))


class Enveloped(Post):
    def finalize_response(self, request, response, *args, **kwargs):
        response.data["envelopes"] = response.data.get("envelopes", 0) + 1
        response["Envelopes"] = response.data["envelopes"]
        return super().finalize_response(request, response, *args, **kwargs)


class Guarded(Post):
    def check_permissions(self, request):
        if "Revoked" in request.headers:
            raise exceptions.PermissionDenied


class TextParser(parsers.BaseParser):
    media_type = "text/plain"

    def parse(self, stream, media_type=None, parser_context=None):
        return {"item": stream.read().decode()}


class ShoutingParser(parsers.MultiPartParser):
    def parse(self, *args, **kwargs):
        parsed = super().parse(*args, **kwargs)
        parsed.data = parsed.data.copy()
        parsed.data["item"] = parsed.data["item"].upper()
        return parsed


class Parsing(views.APIView):
    parser_classes = (TextParser, ShoutingParser)

    def post(self, request):
        return place(request)


class ParsingInside(Post):
    parser_classes = Parsing.parser_classes


class ParsedEarly(ParsingInside):
    def check_permissions(self, request):
        assert request.data


class Invalid(views.APIView):
    @idempotent_request
    def post(self, request):
        book("tea")
        raise exceptions.ValidationError


class NoHandler(views.APIView):
    def post(self, request):
        return self.perform_create("a serializer")

    @idempotent_request
    def perform_create(self, serializer):
        book("tea")


class Orders(viewsets.ViewSet):
    @method_decorator(idempotent_request)
    def create(self, request):
        return place(request)

    @decorators.action(detail=True, methods=["post"])
    @idempotent_request
    def below(self, request, pk):
        return place(request)

    @idempotent_request(required=True)
    @decorators.action(detail=True, methods=["post"])
    def above(self, request, pk):
        return place(request)


router = routers.SimpleRouter(trailing_slash=False)
router.register("drf/orders", Orders, basename="orders")


# django-ninja.


class Item(Schema):
    item: str


api = NinjaAPI(urls_namespace="operations")


@api.post("decorate-view")
@decorate_view(idempotent_request)
def decorated(request, data: Item):
    return book(data.item)


@decorate_view(idempotent_request(required=True))
@api.post("async-decorate-view")
async def async_decorated(request, data: Item):
    return await abook(data.item)


@idempotent_request
@api.post("above")
def above(request, data: Item):
    return book(data.item)


@idempotent_request
@api.post("async-above")
async def async_above(request, data: Item):
    return await abook(data.item)


@api.post("below")
@idempotent_request
def below(request, data: Item):
    return JsonResponse(book(data.item))


@api.post("async-below")
@idempotent_request
async def async_below(request, data: Item):
    return JsonResponse(await abook(data.item))


@api.post("no-response")
@idempotent_request
def no_response(request, data: Item):
    return book(data.item)


api.post("conflict")(decorate_view(idempotent_request)(lambda request: conflict(request)))


def order(request, data: Item):
    return book(data.item)


whole_router = Router()
whole_router.add_decorator(idempotent_request, mode="view")
whole_router.add_api_operation("order", ["POST"], order)
api.add_router("router", whole_router)

whole_api = NinjaAPI(urls_namespace="whole")
whole_api.post("order")(order)
whole_urls = whole_api.urls
for pattern in whole_urls[0]:
    pattern.callback = idempotent_request(pattern.callback)

urlpatterns = [
    path("method", Method.as_view()),
    path("async-method", AsyncMethod.as_view()),
    path("async-dispatch", AsyncDispatch.as_view()),
    path("drf/above", idempotent_request(decorators.api_view(["POST"])(place))),
    path("drf/below", decorators.api_view(["POST"])(idempotent_request(place))),
    path("drf/post", Post.as_view()),
    path("drf/named-post", NamedPost.as_view()),
    path("drf/twice", Twice.as_view()),
    path("drf/own-errors", OwnErrors.as_view()),
    path("drf/conflict", idempotent_request(decorators.api_view(["POST"])(conflict))),
    path("drf/recover", idempotent_request(recover)),
    path("drf/enveloped", Enveloped.as_view()),
    path("drf/guarded", Guarded.as_view()),
    path("drf/parsing", idempotent_request(Parsing.as_view())),
    path("drf/parsing-inside", ParsingInside.as_view()),
    path("drf/parsed-early", ParsedEarly.as_view()),
    path("drf/invalid", Invalid.as_view()),
    path("drf/no-handler", NoHandler.as_view()),
    *router.urls,
    path("ninja/", api.urls),
    path("whole-api/", whole_urls),
]
