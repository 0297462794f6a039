"""Run webhook requests on an asyncio event loop in a separate thread, which never uses the
database.

The sender's own thread puts jobs into the queue of a ``Channel``, and collects the results from the ``RequestLoop``.
The two threads share only deques and single attributes, whose operations are atomic.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress
from time import monotonic
from typing import Final, NamedTuple

from django_outbox.deliveries.lifecycle import ClaimedDelivery
from django_outbox.webhooks.conf import WebhookSettings
from django_outbox.webhooks.outgoing.client import KEEP_ALIVE, Client
from django_outbox.webhooks.outgoing.event_loop import start_loop
from django_outbox.webhooks.outgoing.policy import Result, endpoint_wait
from django_outbox.webhooks.outgoing.results import Sent
from django_outbox.webhooks.outgoing.targets import Target

#: The maximum number of idle endpoints whose HTTP connections are kept open.
_IDLE_CLIENTS: Final = 50
#: If an endpoint must wait for longer than this many seconds after a failure, recording that is not urgent.
_LONG_REST: Final = 0.5


class Job(NamedTuple):
    """A webhook request that is ready to be signed and sent, together with its delivery."""

    delivery: ClaimedDelivery
    webhook_id: str
    body: bytes


class Channel:
    """The in-memory queue of requests to one webhook endpoint, with its concurrency and rate limit.

    It starts with one request at a time, so an endpoint that does not answer occupies a single
    connection. Each success allows one more, up to the endpoint's ``max_concurrency``, and each
    failure halves the number.
    """

    def __init__(self, target: Target) -> None:
        self.target = target
        self.queue: deque[Job] = deque()
        self.low_water = 0
        """When this many requests are left in the queue, the sender is woken to claim more
        deliveries.
        """
        self.send_until = 0.0
        """No request starts after this monotonic time, because it could outlast the lease."""
        self.is_halted = False
        """Whether the channel has been stopped, so that no further request to the endpoint may
        start.
        """
        self.not_before = 0.0
        """The monotonic time of the next request, according to the rate limit and the last failure."""
        self.failures = target.failures
        self.window = 1
        self.tasks: set[asyncio.Task[None]] = set()

    def take_back(self) -> list[Job]:
        """Stop starting requests to the endpoint, and remove and return those that are still
        queued.
        """
        self.is_halted, jobs = True, []
        with suppress(IndexError):
            while True:
                jobs.append(self.queue.pop())
        return jobs


class RequestLoop:
    """Sends webhook requests from an asyncio event loop that runs in its own thread.

    Call the public methods from the sender's thread. The outcomes are appended to ``results``.

    ``wake`` is called from the loop's thread when the sender has something to do.
    """

    def __init__(self, settings: WebhookSettings, wake: Callable[[], None]) -> None:
        self.results: deque[Sent] = deque()
        self._settings, self._wake = settings, wake
        self._clients: dict[int, Client] = {}
        self._idle: dict[int, asyncio.TimerHandle] = {}
        self._closing: set[asyncio.Task[None]] = set()
        self._growing: set[Channel] = set()
        # With the default few lookups at once, slow name servers would delay everybody.
        self._loop, self._join = start_loop(self._run, lookups=4 * settings.concurrency)

    def start(self, channel: Channel) -> None:
        """Start sending the requests that are queued for one endpoint, within its concurrency
        limit.
        """
        self._loop.call_soon_threadsafe(self._start, channel)

    def retire(self, channel: Channel) -> None:
        """Stop serving an endpoint that has no request in flight. Its connections stay open for a
        moment.
        """
        self._loop.call_soon_threadsafe(self._retire, channel)

    def close(self) -> None:
        """Abort the requests in flight, close all connections and end the thread."""
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._join()

    def _run(self, loop: asyncio.AbstractEventLoop) -> None:
        with closing(loop):
            loop.run_forever()
            loop.run_until_complete(self._close())

    def _limit(self, channel: Channel) -> int:
        """Return how many requests to this endpoint may be in flight at once, which is at least 1.

        That is the channel's own limit or, if it is smaller, an equal share of ``CONCURRENCY``
        among the endpoints whose limit has grown above 1.
        """
        share = self._settings.concurrency // max(len(self._growing), 1)
        return min(channel.window, max(share, 1))

    def _start(self, channel: Channel) -> None:
        for _ in range(min(self._limit(channel) - len(channel.tasks), len(channel.queue))):
            channel.tasks.add(self._loop.create_task(self._work(channel)))

    async def _work(self, channel: Channel) -> None:
        """Send an endpoint's queued requests one after another, and append to ``results``.

        Stop early if the channel is halted, its lease is about to expire, or it has more requests
        in flight than its limit allows.
        """
        target = channel.target
        try:
            while channel.queue and len(channel.tasks) <= self._limit(channel):
                now = monotonic()
                if channel.is_halted or now >= channel.send_until:
                    break
                if now < channel.not_before:
                    await asyncio.sleep(channel.not_before - now)
                    continue
                try:
                    job = channel.queue.popleft()
                except IndexError:  # The sender has just taken it back.
                    break
                if target.rate_limit:
                    channel.not_before = now + 1 / target.rate_limit
                if len(channel.queue) == channel.low_water > 0:
                    self._wake()
                result = await self._client(target.id).post(target, job.webhook_id, job.body)
                self._adapt(channel, result)
                self.results.append(Sent(target, job.delivery, result))
        finally:
            channel.tasks.discard(asyncio.current_task())
            # The sender records such failures at its next regular wake-up, where many share their statements.
            is_resting = channel.failures and channel.not_before > monotonic() + _LONG_REST
            if (not channel.tasks or target.ordered) and not is_resting:
                self._wake()

    def _adapt(self, channel: Channel, result: Result) -> None:
        if result.error is None:
            channel.failures = 0
            if channel.window < channel.target.max_concurrency:
                channel.window += 1
                self._growing.add(channel)
            if len(channel.tasks) < channel.window:
                self._start(channel)
            return
        # Requests that were in flight together count as one failure, so that the wait grows gradually.
        channel.failures += not channel.is_halted
        channel.window = max(channel.window // 2, 1)
        if wait := endpoint_wait(result, max(channel.failures, 1), self._settings.retry_delays):
            channel.not_before = max(channel.not_before, monotonic() + wait)
            channel.is_halted = True

    def _client(self, endpoint_id: int) -> Client:
        if timer := self._idle.pop(endpoint_id, None):
            timer.cancel()
        if endpoint_id not in self._clients:
            self._clients[endpoint_id] = Client(self._settings)
        return self._clients[endpoint_id]

    def _retire(self, channel: Channel) -> None:
        endpoint_id = channel.target.id
        self._growing.discard(channel)
        for task in channel.tasks:  # They only wait for the rate limit.
            task.cancel()
        if endpoint_id in self._clients and endpoint_id not in self._idle:
            self._idle[endpoint_id] = self._loop.call_later(KEEP_ALIVE, self._drop, endpoint_id)
            if len(self._idle) > _IDLE_CLIENTS:
                self._drop(next(iter(self._idle)))

    def _drop(self, endpoint_id: int) -> None:
        self._idle.pop(endpoint_id).cancel()
        task = self._loop.create_task(self._clients.pop(endpoint_id).close())
        self._closing.add(task)
        task.add_done_callback(self._closing.discard)

    async def _close(self) -> None:
        for timer in self._idle.values():
            timer.cancel()
        working = asyncio.all_tasks() - {asyncio.current_task()} - self._closing
        for task in working:
            task.cancel()
        await asyncio.gather(*working, *self._closing, return_exceptions=True)
        await asyncio.gather(*(client.close() for client in self._clients.values()))
