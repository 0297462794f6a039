"""Idempotent views behind an authentication and a throttle that write to the database.

The query parameter ``do`` says what the view does after it has booked.
"""

from __future__ import annotations

from types import ModuleType

from asgiref.sync import sync_to_async
from django.db import connection, transaction
from django.http import JsonResponse
from django.template import engines
from django.urls import path
from django.utils.decorators import method_decorator
from django.utils.deprecation import MiddlewareMixin
from ninja import NinjaAPI, throttling
from ninja.decorators import decorate_view
from rest_framework import authentication, decorators, views, viewsets
from rest_framework.throttling import AnonRateThrottle

from django_outbox.consumers import idempotent_request
from tests.support.idempotent_apis import Refused
from tests.support.threads import Worker
from tests.testapp.models import Balance, LedgerEntry

DATABASE_CACHE = {
    "default": {"BACKEND": "django.core.cache.backends.db.DatabaseCache", "LOCATION": "throttles"}
}


def serve(settings, *views):
    urls = ModuleType("urls")
    urls.urlpatterns = [path(str(number), view) for number, view in enumerate(views)]
    settings.ROOT_URLCONF = urls


class AddsTheBase(MiddlewareMixin):
    def process_template_response(self, request, response):
        response.context_data["base"] = engines["django"].from_string("the base")
        return response


def write(account):
    LedgerEntry.objects.create(account=account)
    transaction.on_commit(lambda: LedgerEntry.objects.create(account=f"{account} committed"))


def log_in(request):
    write("login")
    if "lock" in request.GET:
        Balance.objects.select_for_update().get()
    if "wrong" in request.GET:
        raise Refused(402)
    return True


def seen_by_others():
    return {
        "logins": LedgerEntry.objects.filter(account="login").count(),
        "unlocked": len(
            transaction.atomic(list)(Balance.objects.select_for_update(skip_locked=True))
        ),
    }


def act(request):
    write("view")
    match request.GET.get("do"):
        case "raise":
            raise Refused(400)
        case "crash":
            raise ZeroDivisionError
        case "503":
            return JsonResponse({}, status=503)
        case "look":
            return JsonResponse(Worker(seen_by_others).result())
        case "deadlock":
            with connection.cursor() as cursor:
                cursor.execute("ROLLBACK")  # This is what MySQL does to the loser of a deadlock.
            return JsonResponse({}, status=int(request.GET["status"]))
    return JsonResponse({})


class Login(authentication.BaseAuthentication):
    def authenticate(self, request):
        log_in(request)


class Throttle(AnonRateThrottle):
    rate = "3/day"


class Guarded(views.APIView):
    authentication_classes = (Login,)

    def get_throttles(self):
        return [Throttle()] if "throttle" in self.request.GET else []

    def post(self, request):
        return act(request)


@method_decorator(idempotent_request, name="dispatch")
class Dispatch(Guarded):
    pass


class OwnDispatch(Guarded):
    @idempotent_request
    def dispatch(self, request, *args, **kwargs):
        return super().dispatch(request, *args, **kwargs)


@method_decorator(idempotent_request, name="dispatch")
class Orders(viewsets.ViewSetMixin, Guarded):
    def create(self, request):
        return act(request)


class CountsInItsHandler(Dispatch):
    def handle_exception(self, exc):
        write("refusal")
        return JsonResponse({}, status=exc.status_code)


class WritesInDispatch(Guarded):
    def dispatch(self, request):
        write("view")
        return super().dispatch(request)


class WritesAfterTheChecks(Guarded):
    def initial(self, request):
        super().initial(request)
        write("view")


@idempotent_request
@decorators.api_view(["POST"])
@decorators.authentication_classes([Login])
def function(request):
    return act(request)


@idempotent_request
def delegating(request):
    write("view")
    return Guarded.as_view()(request)


async def async_act(request):
    return await sync_to_async(act)(request)


api = NinjaAPI(urls_namespace="guarded", auth=log_in)
api.post("sync")(decorate_view(idempotent_request)(lambda request: act(request)))
api.post("async", auth=sync_to_async(log_in))(decorate_view(idempotent_request)(async_act))
api.post("throttled", auth=None, throttle=throttling.AnonRateThrottle("3/d"))(
    decorate_view(idempotent_request)(lambda request: act(request))
)

whole_api = NinjaAPI(urls_namespace="guarded-whole", auth=log_in)
whole_api.post("order")(act)
whole_urls = whole_api.urls
for pattern in whole_urls[0]:
    pattern.callback = idempotent_request(pattern.callback)

urlpatterns = [
    path("function", function),
    path("as-view", idempotent_request(Guarded.as_view())),
    path("dispatch", Dispatch.as_view()),
    path("own-dispatch", OwnDispatch.as_view()),
    path("viewset", Orders.as_view({"post": "create"})),
    path("twice", idempotent_request(Dispatch.as_view())),
    path("atomic", idempotent_request(transaction.atomic(Guarded.as_view()))),
    path("handler", CountsInItsHandler.as_view()),
    path("in-dispatch", idempotent_request(WritesInDispatch.as_view())),
    path("in-initial", idempotent_request(WritesAfterTheChecks.as_view())),
    path("delegating", delegating),
    path("ninja/", api.urls),
    path("whole-api/", whole_urls),
]
