"""A relay that sends e-mail in separate threads, so that a slow mail server cannot delay events.

A mail server can take minutes for one mail. Each *mailer*, which is a configured mail backend,
therefore has its own relay with its own batches and circuit breaker. In ``run()``, each of these
relays also has its own thread and database connection.

Mail does not use deliveries, because those would need a second process.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from time import monotonic
from typing import Any

from django_outbox.conf import OutboxSettings, outbox_settings, without_mail
from django_outbox.databases import Database
from django_outbox.messages.routing import EVERY_TOPIC, Kind, Routes, TopicSelection
from django_outbox.relay.loop import Relay
from django_outbox.relay.outcomes import Totals
from django_outbox.runtime.stop import StopFlag
from django_outbox.runtime.threads import start_thread


def mail_relays(
    database: Database,
    settings: OutboxSettings,
    topics: TopicSelection = EVERY_TOPIC,
    *,
    is_task: bool = False,
) -> list[Relay]:
    """Return a relay for each mailer among ``topics``."""
    routes = settings.routes.of_kind(Kind.MAIL)
    # With one mail in a batch, a crash sends at most one mail twice.
    for_mail = replace(settings, batch_size=1, retry=settings.mail.retry)
    return [
        Relay(
            database,
            replace(for_mail, routes=Routes((route,))),
            topics=routes.topics_of([route.publisher]),
            label=route.publisher,
            runs_schedules=False,
            is_task=is_task,
        )
        for route in routes.routes
        if route.publisher in topics  # A mailer's publisher is named like its topic.
    ]


class RelayWithMail(Relay):
    """A relay that publishes events, and sends e-mail through one additional relay for each mail backend.

    It takes the same arguments as ``Relay``. ``run()`` and ``drain()`` send e-mail, but
    ``run_once()`` does not.
    """

    def __init__(
        self,
        database: Database | None = None,
        settings: OutboxSettings | None = None,
        *,
        topics: TopicSelection = EVERY_TOPIC,
        **options: Any,
    ) -> None:
        settings = settings or outbox_settings()
        super().__init__(database, without_mail(settings), topics=topics, **options)
        is_task = options.get("is_task", False)
        self._mail_relays = mail_relays(self.database, settings, topics, is_task=is_task)

    @property
    def is_any_broker_down(self) -> bool:
        """Return whether a broker or a mail server is down."""
        if super().is_any_broker_down:
            return True
        return any(relay.is_any_broker_down for relay in self._mail_relays)

    def drain(self, max_seconds: float | None = None, stop: StopFlag | None = None) -> Totals:
        """Publish the due events and then send the due mail, all in this thread. Return the total counts.

        ``max_seconds`` is divided among the events and the mail backends, so that each gets some
        time.
        """
        if not self._mail_relays:
            return super().drain(max_seconds, stop)
        began = monotonic()

        def share_of_time(relays_left: int) -> float | None:
            if max_seconds is None:
                return None
            return (began + max_seconds - monotonic()) / relays_left

        totals = super().drain(share_of_time(len(self._mail_relays) + 1), stop)
        for position, relay in enumerate(self._mail_relays):
            drained = relay.drain(share_of_time(len(self._mail_relays) - position), stop)
            totals.add(drained)
            self.totals.add(drained)
        return totals

    def run(self, stop: StopFlag) -> None:
        """Publish until a stop is requested. An error in any thread stops all of them, and is raised here."""
        errors: list[BaseException] = []

        def send_mail(relay: Relay) -> None:
            try:
                relay.run(stop)
            except BaseException as error:
                errors.append(error)
                stop.fail("an error while sending e-mail")

        threads = [
            start_thread(partial(send_mail, relay), "outbox mail", stop.wait)
            for relay in self._mail_relays
        ]
        try:
            super().run(stop)
        finally:
            for thread in threads:
                stop.fail("an error while publishing")  # It has no effect after an ordinary stop.
                deadline = stop.asked_at + self.settings.shutdown_timeout.total_seconds()
                thread.join(max(deadline - monotonic(), 0))
        if errors:
            raise errors[0]
