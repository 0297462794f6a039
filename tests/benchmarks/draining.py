"""The child of bench_relay: drains the table once and writes down how long it took."""

from __future__ import annotations

import json
import time
from pathlib import Path

from django.conf import settings

from django_outbox.messages.batches import Batch, Limits
from django_outbox.publishers.registry import close_publishers
from django_outbox.relay.loop import Relay
from tests.support.children import Say


def drain(say: Say, outbox: str, most: str, result: str) -> None:
    """The child's side: publish that many messages and write down how long it took."""
    settings.OUTBOX = json.loads(outbox)
    relay = Relay()
    _bound(relay, int(most))
    began = time.perf_counter()
    totals = relay.drain()
    took = time.perf_counter() - began
    close_publishers()
    assert totals.is_clean
    Path(result).write_text(json.dumps([totals.published, took]))


def _bound(relay: Relay, most: int) -> None:
    """Stop to claim after so many messages, so that the rest of a large table stays."""
    claim, claimed = relay.database.claim, []

    def bounded(limits: Limits, leased_by: str) -> Batch | None:
        batch = claim(limits, leased_by) if sum(claimed) < most else None
        claimed.append(0 if batch is None else len(batch))
        return batch

    relay.database.claim = bounded  # type: ignore[method-assign]
