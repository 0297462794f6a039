"""Three requests are followed to their handlers, through a real worker and a real beat."""

import json

import pytest

from tests.support.children import python_path
from tests.support.pages import DOCS
from tests.support.pypi import pypi_packages
from tests.support.threads import wait_until
from tests.support.woken import woken
from tests.support.workers import workers

__all__ = ["woken", "workers"]

APP = "tests.transports.traced_app"
STRUCTLOG = (
    "django-structlog==11.0.0",
    "structlog==26.1.0",
    "django-ipware==9.0.1",
    "python-ipware==5.0.1",
)


@pytest.mark.full_except("opentelemetry")
@pytest.mark.parametrize(
    ("tracer", "packages"),
    [
        ("sentry 2", ["sentry-sdk==2.78.0"]),
        ("sentry 3", []),
        ("sentry with a sampler", []),
        ("opentelemetry", []),
    ],
)
def test_each_handler_is_in_its_requests_trace_and_nothing_else_is_traced(
    woken, workers, tmp_path, tracer, packages
):
    def noted(what):
        entries = map(json.loads, notes.read_text().splitlines())
        return [each for each in entries if each.pop("what") == what]

    (notes := tmp_path / "notes").touch()
    outbox = {"CELERY": {"APP": f"{APP}:app", "TICK": 1}}
    url = woken.app.conf.broker_url
    environment = {
        "CHILD_TRACER": tracer,
        "CHILD_NOTES": str(notes),
        "PYTHONPATH": python_path(pypi_packages(*STRUCTLOG, *packages), DOCS.parent),
    }
    workers.celery(outbox, url, woken.queue, "--concurrency", "1", app=APP, **environment)
    environment |= {"CHILD_BROKER": url, "CHILD_QUEUE": woken.queue}
    beat = ["-m", "celery", "--app", APP, "beat", f"--schedule={tmp_path / 'schedule'}"]
    workers._run(beat, outbox, **environment)
    web = workers._run(["-m", APP], outbox, **environment)
    assert web.wait() == 0, web.text
    wait_until(lambda: len(noted("hook")) == 3, "the events are handled")
    traces = [each["trace"] for each in noted("request")]
    wait_until(lambda: {each["trace"] for each in noted("span")} >= set(traces), "spans are sent")
    ticks = len(noted("django_outbox.tasks.relay")) + 2
    wait_until(lambda: len(noted("django_outbox.tasks.relay")) >= ticks, "beat has ticked")

    requests = noted("request")
    assert len(set(traces)) == len({each["request_id"] for each in requests}) == 3
    assert noted("handler") == noted("hook") == requests
    assert noted("error") == [{"trace": traces[1]}]
    assert [each["name"] for each in noted("span") if each["trace"] not in traces] == []
