"""The request rate of the webhook sender, against servers on loopback.

    python -m tests.benchmarks.bench_webhooks [--events 10000] [--runs 3] [--plain]
        [--only bare isolation endpoints]

Bodies have about 1 kB. The server is aiohttp's, in a process of its own, with TLS unless ``--plain`` is given.
Each comparison alternates its two sides, and prints the median of the ratios of neighbouring runs.

- ``bare``: the relay's fan-out followed by the sender, including the attempt log, over an aiohttp client that
  only signs and sends the same bodies. Both have 20 requests in flight. The two steps run one after the other in
  one process, and their times are added.
- ``isolation``: a healthy endpoint while 100 others time out with 100,000 deliveries waiting, over the same
  endpoint while those are paused.
- ``endpoints``: events that are spread over 200 of 5,000 endpoints, over events for one endpoint.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import os
import ssl
import statistics
import tempfile
import time
from contextlib import closing
from pathlib import Path
from uuid import uuid4

import django

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.settings")
django.setup()

import aiohttp
import trustme
from aiohttp import web
from django.db import connection, transaction
from django.test import override_settings
from django.test.utils import setup_databases, teardown_databases

from django_outbox import Event, enqueue_many, webhooks
from django_outbox.relay.loop import Relay
from django_outbox.runtime.stop import StopFlag
from django_outbox.signals import webhooks_attempted
from django_outbox.webhooks.models import Attempt
from django_outbox.webhooks.outgoing.sender import Sender
from django_outbox.webhooks.signing import key_of, new_secret, signed_headers
from tests.support.children import Child
from tests.support.webhooks import LOOPBACK, OUTBOX, event_types

AT_ONCE = 20
PADDING = "x" * 850
COMPARISONS = ("bare", "isolation", "endpoints")


def serve(say, certificate):
    async def answer(request):
        await request.read()
        if request.path == "/dead":
            await asyncio.sleep(3600)
        return web.Response(status=204)

    async def run():
        context = None
        if certificate:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(certificate)
        runner = web.ServerRunner(web.Server(answer, access_log=None, handler_cancellation=True))
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=context, backlog=1024).start()
        say(str(runner.addresses[0][1]))
        await asyncio.Event().wait()

    asyncio.run(run())


def bare(url, authority, events):
    """Return the requests a second of a client that has no database."""
    keys, context = [key_of(new_secret())], ssl.create_default_context(cafile=authority)
    ids = [str(uuid4()) for _ in range(events)]
    body = (
        f'{{"id":"{ids[0]}","type":"order.placed","timestamp":"2026-01-01T00:00:00.000000Z",'
        f'"version":1,"data":{{"account":"one","n":"{PADDING}"}}}}'
    ).encode()

    async def work(session):
        while ids:
            headers = signed_headers(keys, ids.pop(), int(time.time()), body)
            headers["Content-Type"] = "application/json"
            async with session.post(url, data=body, headers=headers) as answer:
                await answer.read()

    async def run():
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=context)) as session:
            await asyncio.gather(*(work(session) for _ in range(AT_ONCE)))

    began = time.perf_counter()
    asyncio.run(run())
    return events / (time.perf_counter() - began)


def enqueue_for(owners, events):
    with transaction.atomic():
        payloads = ({"account": owners[n % len(owners)], "n": PADDING} for n in range(events))
        enqueue_many((Event("order.placed", each) for each in payloads), returning="count")


def ours(owners, events):
    """Return the requests a second, from the start of the fan-out until the last result is recorded."""
    enqueue_for(owners, events)
    succeeded = []

    def count(attempts, **kwargs):
        succeeded.extend(each for each in attempts if not each.error)
        if len(succeeded) >= events:
            stop.set()

    with closing(StopFlag()) as stop:
        webhooks_attempted.connect(count)
        began = time.perf_counter()
        Relay().drain()
        Sender().run(stop)
        webhooks_attempted.disconnect(count)
        return events / (time.perf_counter() - began - (time.monotonic() - stop.asked_at))


def compare(name, runs, one, other):
    pairs = [(one(), other()) for _ in range(runs)]
    ratios = [a / b for a, b in pairs]
    rates = [statistics.median(side) for side in zip(*pairs, strict=True)]
    print(
        f"{name}: {rates[0]:,.0f}/s over {rates[1]:,.0f}/s, ratio {statistics.median(ratios):.2f}"
        f" ({min(ratios):.2f} to {max(ratios):.2f})",
        flush=True,
    )


def measure(options, base, authority):
    def create(owner, path="/"):
        return webhooks.create_endpoint(
            owner=owner, url=base + path, topics=["#"], max_concurrency=AT_ONCE
        )

    def one():
        return ours(["one"], options.events)

    create("one")
    if "bare" in options.only:
        compare("bare", options.runs, one, lambda: bare(base, authority, options.events))
    if "isolation" in options.only:
        dead = [create("dead", "/dead") for _ in range(100)]
        enqueue_for(["dead"], 1000)
        Relay().drain()

        def beside_dead():
            for each in dead:
                webhooks.resume_endpoint(each)
            rate = one()
            for each in dead:
                webhooks.pause_endpoint(each)
            return rate

        compare("isolation", options.runs, beside_dead, one)
        print(f"  requests that timed out: {Attempt.objects.filter(error='timeout').count():,}")
    if "endpoints" in options.only:
        with transaction.atomic():
            owners = [create(f"owner {n}").owner for n in range(5000)][::25]
        compare("endpoints", options.runs, lambda: ours(owners, options.events), one)


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--events", type=int, default=10_000)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--timeout", type=float, default=15)
    parser.add_argument("--plain", action="store_true")
    parser.add_argument("--only", nargs="+", choices=COMPARISONS, default=COMPARISONS)
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    aliases = {"default", django.conf.settings.TEST_DEFAULT_DATABASE}
    databases = setup_databases(verbosity=0, interactive=False, aliases=aliases)
    try:
        with tempfile.TemporaryDirectory() as folder, event_types():
            issuer, authority, certificate = (
                trustme.CA(),
                Path(folder, "ca"),
                Path(folder, "server"),
            )
            issuer.cert_pem.write_to_path(authority)
            issuer.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(certificate)
            with (
                Child(serve, "" if options.plain else str(certificate)) as server,
                override_settings(
                    OUTBOX={"PUBLISHERS": OUTBOX["PUBLISHERS"]},
                    OUTBOX_WEBHOOKS={**LOOPBACK, "CA_FILE": authority, "TIMEOUT": options.timeout},
                ),
            ):
                scheme = "http" if options.plain else "https"
                measure(options, f"{scheme}://127.0.0.1:{server.hear()}", authority)
    finally:
        connection.close()
        teardown_databases(databases, verbosity=0)


if __name__ == "__main__":
    # The child process finds `serve` by the name of its module.
    from tests.benchmarks import bench_webhooks

    bench_webhooks.main()
