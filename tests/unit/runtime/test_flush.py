import subprocess
import sys

import pytest

PROGRAM = """
import logging, os, sys, time
import sentry_sdk
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, ConsoleSpanExporter
from django_outbox.runtime import stop

class Hangs(logging.Handler):
    def flush(self):
        time.sleep(600)

class Transport(sentry_sdk.transport.Transport):
    def capture_envelope(self, envelope):
        pass

    def flush(self, timeout, callback=None):
        os.write(1, b"sent to Sentry")

logging.root.addHandler(Hangs())
sentry_sdk.init("http://key@127.0.0.1/1", transport=Transport, default_integrations=False)
provider = TracerProvider()
provider.add_span_processor(BatchSpanProcessor(ConsoleSpanExporter(), schedule_delay_millis=600_000))
trace.set_tracer_provider(provider)
trace.get_tracer("shop").start_span("buffered span").end()
stop.FLUSH_TIMEOUT = 2
stop.flush()
os._exit(0)
"""


@pytest.mark.slow
def test_spans_and_events_are_sent_although_a_log_handler_hangs():
    output = subprocess.check_output([sys.executable, "-c", PROGRAM], text=True, timeout=60)
    assert "buffered span" in output
    assert "sent to Sentry" in output
