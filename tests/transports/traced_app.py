"""A project with a tracer, its Celery integration and django-structlog. As a script, it serves requests."""

import json
import os
import re
import threading
import time
from pathlib import Path

import structlog
from celery import signals
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import transaction
from django.http import HttpResponse
from django.test import RequestFactory
from django.urls import path
from django_structlog.celery.steps import DjangoStructLogInitStep

from django_outbox import enqueue
from django_outbox.contrib.celery import ConsumerTask
from tests.support.pages import section
from tests.transports.woken_app import app


def write(what, **entry):
    with Path(os.environ["CHILD_NOTES"]).open("a") as file:
        file.write(json.dumps({"what": what, **entry}) + "\n")


def example(heading):
    """Run the first example under this heading of the guide, and return what it defines."""
    text, names = section("howto/logs-and-traces.md", heading), {}
    exec(re.findall(r"```python\n(.*?)```", text, re.DOTALL)[0], names)
    return names


def with_sentry(site):
    import sentry_sdk

    from django_outbox.contrib.sentry import install
    from tests.support.sentry import Capturing

    sentry, sampling = Capturing(), {"traces_sample_rate": 1.0}
    if os.environ["CHILD_TRACER"] == "sentry with a sampler":
        sampling = {"traces_sampler": example("Traces")["traces_sampler"]}
    sentry_sdk.init(transport=sentry, **sampling)
    install()

    def keep_flushing():
        spans = events = 0
        while True:
            for span in sentry.spans()[spans:]:
                write("span", trace=span["trace_id"], name=span.get("name"))
                spans += 1
            for event in sentry.sent("event")[events:]:
                if "exception" in event:
                    write("error", trace=event["contexts"]["trace"]["trace_id"])
                events += 1
            time.sleep(0.2)

    @signals.worker_ready.connect(weak=False)
    @signals.worker_process_init.connect(weak=False)
    def start_flushing(**kwargs):
        threading.Thread(target=keep_flushing, daemon=True).start()

    return site, lambda: sentry_sdk.get_traceparent()[:32]


def with_opentelemetry(site):
    from opentelemetry import trace
    from opentelemetry.instrumentation.celery import CeleryInstrumentor
    from opentelemetry.sdk.trace import SpanProcessor, TracerProvider

    from django_outbox.contrib.opentelemetry import install

    class Writing(SpanProcessor):
        def on_end(self, span):
            if not span.name.startswith("send"):  # It is only linked to the producers.
                write("span", trace=span.context.trace_id, name=span.name)
            if "error.type" in span.attributes:
                write("error", trace=span.context.trace_id)

    provider = TracerProvider()
    provider.add_span_processor(Writing())
    trace.set_tracer_provider(provider)
    CeleryInstrumentor().instrument()
    install()
    traced = provider.get_tracer("web").start_as_current_span("request")(site)
    return traced, lambda: trace.get_current_span().get_span_context().trace_id


def note(what):
    request_id = structlog.contextvars.get_contextvars().get("request_id")
    write(what, trace=current_trace(), request_id=request_id)


class Hooked(ConsumerTask):
    def after_return(self, *args):
        note("hook")


@app.task(base=Hooked, name="ship", topics=["parcel.paid"], max_attempts=1)
def ship(message):
    note("handler")
    if message.payload["number"] == 1:
        raise KeyError


def pay(request, number):
    note("request")
    with transaction.atomic():
        enqueue("parcel.paid", {"number": number}, aggregate=("parcel", number))
    return HttpResponse()


urlpatterns = [path("<int:number>", pay)]
settings.ROOT_URLCONF, settings.ALLOWED_HOSTS = __name__, ["testserver"]
settings.MIDDLEWARE = [*settings.MIDDLEWARE, "django_structlog.middlewares.RequestMiddleware"]
app.steps["worker"].add(DjangoStructLogInitStep)
example("Carry a request's id to its handlers")
set_up = with_sentry if "sentry" in os.environ["CHILD_TRACER"] else with_opentelemetry
site, current_trace = set_up(get_wsgi_application())
signals.after_task_publish.connect(lambda sender, **kwargs: write(sender), weak=False)

if __name__ == "__main__":
    for number in range(3):
        site(RequestFactory().get(f"/{number}").environ, lambda *given: None).close()
