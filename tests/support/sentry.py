"""Initialise Sentry with a transport that keeps its events instead of sending them."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import sentry_sdk
from sentry_sdk.envelope import Envelope
from sentry_sdk.transport import Transport

from django_outbox.contrib import sentry as outbox_sentry


class Capturing(Transport):
    """Keeps what would be sent."""

    def __init__(self, options: Any = None) -> None:
        super().__init__(options)
        self.items: list[Any] = []

    def capture_envelope(self, envelope: Envelope) -> None:
        self.items += envelope.items

    def sent(self, kind: str) -> list[Any]:
        sentry_sdk.flush()
        return [json.loads(item.get_bytes()) for item in self.items if item.type == kind]

    def spans(self, op: str = "") -> list[Any]:
        """The spans in one form, whether they were streamed or sent in transactions."""
        spans = []
        for batch in self.sent("span"):
            for span in batch["items"]:
                data = {name: each["value"] for name, each in span["attributes"].items()}
                spans.append({**span, "op": data.get("sentry.op", ""), "data": data})
        for event in self.sent("transaction"):
            spans += [{**event["contexts"]["trace"], "name": event["transaction"]}, *event["spans"]]
        return [span for span in spans if op in ("", span["op"])]


@contextmanager
def initialised(**options: Any) -> Iterator[Capturing]:
    transport = Capturing()
    with sentry_sdk.isolation_scope():
        sentry_sdk.init(
            "http://key@127.0.0.1/1",
            transport=transport,
            traces_sample_rate=1.0,
            default_integrations=False,
            auto_enabling_integrations=False,
            **options,
        )
        outbox_sentry.install()
        try:
            yield transport
        finally:
            outbox_sentry.uninstall()
            sentry_sdk.get_client().close()
            sentry_sdk.get_global_scope().set_client(None)
