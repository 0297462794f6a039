"""Find what a missing route explains, such as a queue that has left ``SEND_TO``.

Messages that had several destinations wait as the deliveries of a publisher that no route names. The
others wait in the outbox. Each symptom keeps its own diagnosis for alerts.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import timedelta
from typing import Final

from django.utils.translation import gettext as _

from django_outbox.causes import UNROUTABLE_CAUSES, Cause
from django_outbox.conf import outbox_settings
from django_outbox.foundation.logs.times import in_words
from django_outbox.operations.diagnoses.base import Button, Diagnosis, Level, Limits
from django_outbox.operations.diagnoses.publishing import is_routed
from django_outbox.operations.monitoring.flow import PUBLISHER
from django_outbox.operations.monitoring.stats import Stats
from django_outbox.operations.monitoring.tallies import WAITING

#: The problems of a publisher whose deliveries wait.
_OF_WAITING: Final = ("consumer_behind", "too_old", "retrying")


def relay_outdated(stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
    """Report the events that wait for a relay with the current routes. That is normal during a deployment."""
    summary = _(
        "Events wait for a relay whose settings send them to '%(name)s'. Their number is %(count)s,"
        " and the first has waited for %(time)s."
    )
    advice = _(
        "Restart the relays and workers with the current settings. They then send these events."
    )
    for name, (count, waited) in stats.unsent_events.items():
        level = Level.INFO
        if waited > limits.age:
            level = Level.ERROR
        words = {"name": name, "count": count, "time": in_words(waited)}
        yield Diagnosis("relay_outdated", level, name, summary % words, advice)


def former_publisher(code: str, level: Level, name: str, waited: timedelta) -> Diagnosis:
    """Return the problem of the waiting messages of a publisher that no route names."""
    summary = _(
        "Messages for '%(name)s' have waited for %(time)s, because the settings no longer send"
        " anything there."
    )
    advice = _(
        "To send them, put '%(name)s' back into %(setting)s, and restart the relays and workers. If"
        " nobody needs them, run manage.py outbox_consumers --remove publisher:%(name)s"
        " --delete-deliveries."
    )
    settings = outbox_settings()
    setting = "OUTBOX['ROUTES']"
    if settings.celery.app and name not in settings.publishers:
        setting = "OUTBOX['CELERY']['SEND_TO']"
    words = {"name": name, "time": in_words(waited), "setting": setting}
    query = {"name": name}
    button = Button(_("View the messages"), view="consumer", args=(PUBLISHER,), query=query)
    return Diagnosis(code, level, name, summary % words, advice % words, button)


def symptoms_of_missing_routes(
    diagnoses: Sequence[Diagnosis], stats: Stats
) -> dict[int, Diagnosis]:
    """Map the id of each diagnosis that a missing route explains to the diagnosis that says so."""
    return _of_former_publishers(diagnoses, stats) | _of_unroutable_topics(diagnoses, stats)


def _of_former_publishers(diagnoses: Sequence[Diagnosis], stats: Stats) -> dict[int, Diagnosis]:
    causes: dict[int, Diagnosis] = {}
    for (kind, name), tallies in stats.tallies.items():
        if kind != PUBLISHER or is_routed(name):
            continue
        own = [each for each in diagnoses if each.subject == name and not each.consumer]
        waiting = [each for each in own if each.code in _OF_WAITING]
        if not waiting:
            continue
        dead = [each for each in own if each.code == "dead_letters"]
        waits = [
            max(it.age, it.since_first_attempt) for it in tallies.cohorts if it.state in WAITING
        ]
        waited = max(waits, default=timedelta(0))
        cause = former_publisher(waiting[0].code, waiting[0].level, name, waited)
        causes |= {id(each): cause for each in (*waiting, *dead)}
    return causes


def _of_unroutable_topics(diagnoses: Sequence[Diagnosis], stats: Stats) -> dict[int, Diagnosis]:
    """Map the blocked messages of the outbox to its failed ones, if nothing receives any of those."""
    of_outbox = [each for each in diagnoses if not each.subject]
    failed = [each for each in of_outbox if each.code in ("dead", "retrying")]
    causes = {each.cause for each in stats.failures} - {Cause.WAITS_FOR_EARLIER}
    if not (failed and causes and causes.issubset(UNROUTABLE_CAUSES)):
        return {}
    codes = ["blocked"]
    if stats.oldest_blocked_cause in UNROUTABLE_CAUSES:
        codes.append("too_old")
    return {id(each): failed[0] for each in of_outbox if each.code in codes}
