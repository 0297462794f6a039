"""Decide whether a topic, a consumer or a queue can be paused, and say why if it cannot."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from shlex import quote

from django.utils.translation import gettext as _

from django_outbox.conf import celery_app_path, outbox_settings
from django_outbox.consumers.activity import ActivityReport
from django_outbox.consumers.registry import Consumer, all_consumers, with_reactions
from django_outbox.databases import outbox_alias, supports_deliveries
from django_outbox.deliveries.destinations import (
    database_publishers,
    has_deliveries,
    stored_consumers,
)
from django_outbox.exceptions import ImproperlyConfiguredOutbox, PauseRefused
from django_outbox.foundation.logs.names import shown_name
from django_outbox.foundation.orm.tenancy import configured
from django_outbox.messages.routing import (
    Kind,
    may_subscribe,
    overlap,
    pattern_regex,
)
from django_outbox.models import Delivery, Pause, PauseKind
from django_outbox.operations.messages.task_names import runner_of, task_of
from django_outbox.operations.monitoring.flow import ConsumerSeen, consumer_processes
from django_outbox.operations.monitoring.tallies import TASK
from django_outbox.operations.pauses.celery_messages import called_queues, celery_queue_of
from django_outbox.operations.receivers import broker_queues, is_local, routes_of
from django_outbox.publishers.registry import own_transports
from django_outbox.tenants import current_tenant


def held_topics(kind: PauseKind, name: str, alias: str) -> tuple[str, ...]:
    """Check that a topic, consumer or queue can be paused, and return the topic patterns that
    relays must then stop publishing.

    ``alias`` is the database in which the consumer processes store their heartbeats. The result is
    empty if workers apply the pause instead of relays, as they do for a queue.

    :raises PauseRefused: If the target is unknown or cannot be paused.
    """
    processes = _processes_for(kind, name, alias)
    _refuse_celery(kind, name, processes)
    if kind is PauseKind.TOPIC:
        _check_topic(name)
        return (name,)
    reports = [report for each in processes if each.is_alive for report in each.reports]
    if kind is PauseKind.QUEUE:
        _check_queue(name, reports)
        return ()
    return _of_consumer(name, reports, alias)


def why_ignored(pause: Pause) -> str:
    """Return why the pause of a task, a consumer or a queue does not stop it under the current settings, or an empty string.

    That happens if the consumer has moved to another transport or service while it was paused, or if the
    stored pause never applied.
    """
    alias = pause._state.db or outbox_alias()
    try:
        _refuse_celery(pause.kind, pause.name, _processes_for(pause.kind, pause.name, alias))
        if pause.kind != PauseKind.CONSUMER:
            return ""
        topics = _of_consumer(pause.name, (), alias)
    except ImproperlyConfiguredOutbox:  # The system checks report it.
        return ""
    except PauseRefused as refusal:
        if refusal.code == "shared_queue":
            return ""  # The workers stop reading the whole queue.
        if refusal.code == "shared_topic" and pause.topics:
            return ""
        reason = str(refusal)
    else:
        if set(topics) <= set(pause.topics.split()):
            return ""
        reason = _("The consumer now runs inside the relay. Pause it again.")
    return _("The pause of '%s' has no effect.") % shown_name(pause.name) + f" {reason}"


def still_arriving(kind: str, name: str, processes: Sequence[ConsumerSeen]) -> str:
    """Return a warning if events reach the consumers through a broker despite this pause, or ""."""
    try:
        queues = _queues_of(kind, name, processes)
    except ImproperlyConfiguredOutbox:  # The system checks report it.
        return ""
    if not queues:
        return ""
    text = _(
        "Events that arrive through %s are still handled, because the pause holds only those in this"
        " project's database. If another service sends them, pause the topic there."
    )
    return text % _listed(queues)


def _queues_of(kind: str, name: str, processes: Sequence[ConsumerSeen]) -> set[str]:
    """Return the brokers' queues whose workers may get such events, and do not apply the pause."""
    if kind != PauseKind.TOPIC or runner_of(name):
        return set()
    consumers = all_consumers()
    names = {
        each.name
        for each in consumers
        if any(overlap(name, own) and may_subscribe(own, name) for own in each.patterns)
    }
    reports = [it for each in processes for it in each.reports if it.queue]
    return {queue for queue, own in _readers(consumers, reports).items() if own & names}


def caveat_of(pause: Pause) -> str:
    """Return a warning if the pause holds nothing or only some messages, or an empty string."""
    processes = consumer_processes(pause._state.db or outbox_alias())
    return why_ignored(pause) or still_arriving(pause.kind, pause.name, processes)


def queue_names() -> set[str]:
    """Return the names of the brokers' queues, including those of transports that users have written."""
    own = {name for each in own_transports().values() for name in each.queue_names}
    return own | {queue.name for queue in broker_queues()}


def _check_topic(pattern: str) -> None:
    try:
        pattern_regex(pattern)
    except ValueError as error:
        raise PauseRefused("invalid", str(error)) from None
    if pattern.split() != [pattern]:
        raise PauseRefused("invalid", _("A topic has no spaces. Pause one pattern at a time."))
    routes = routes_of(pattern)
    if not (routes or outbox_settings().celery.app):  # A received event has no route.
        text = _("No route in OUTBOX['ROUTES'] matches '%s', so there is nothing to pause.")
        raise PauseRefused("unknown", text % pattern)
    for route in routes:
        if route.kind is Kind.DEBEZIUM:
            text = _(
                "'%(name)s' cannot be paused, because Debezium publishes the route '%(route)s' straight from"
                " the database's log. Pause the Debezium connector, or choose a narrower pattern."
            )
            raise PauseRefused("debezium", text % {"name": pattern, "route": route.pattern})


def _check_queue(name: str, reports: Sequence[ActivityReport]) -> None:
    known = {*queue_names(), *(each.queue for each in reports if each.transport != "celery")} - {""}
    if name not in known:
        raise _unknown(_("The settings define no queue '%(name)s'. Known: %(known)s."), name, known)
    _refuse_for_one_tenant(name)


def _of_consumer(name: str, reports: Sequence[ActivityReport], alias: str) -> tuple[str, ...]:
    consumers = all_consumers()
    consumer = next((each for each in consumers if each.name == name), None)
    if consumer is None:
        if any(each.name == name for each in with_reactions(consumers)):
            return ()  # An on_give_up function runs only on the database transport.
        # Only another deployment may declare it, such as a newer version of the code.
        if _gets_deliveries(name, alias):
            return ()
        text = _(
            "There is no consumer '%(name)s'. Declared: %(known)s. A Celery task cannot be paused as a"
            " consumer: stop its queue with 'celery control cancel_consumer QUEUE'. That pause ends when"
            " a worker restarts."
        )
        if celery_app_path():
            text = _("There is no consumer '%(name)s'. Declared: %(known)s.")
        raise _unknown(text, name, [each.name for each in consumers])
    for queue, names in _readers(consumers, reports).items():
        if name not in names:
            continue
        if others := names - {name}:
            text = _(
                "'%(name)s' cannot be paused alone, because it shares the queue '%(queue)s' with %(others)s, and"
                " a message is acknowledged for all of them at once. Pause the queue instead."
            )
            words = {"name": name, "queue": queue, "others": _listed(others)}
            raise PauseRefused("shared_queue", text % words)
        _refuse_for_one_tenant(queue)
    return _inside_relay(consumer, consumers)


def _readers(
    consumers: Sequence[Consumer], reports: Sequence[ActivityReport]
) -> dict[str, set[str]]:
    """Return the names of each queue's consumers, keyed by queue.

    They come from the settings or, for a queue that the settings do not list, from the processes'
    heartbeats.
    """
    found = defaultdict[str, set[str]](set)
    for report in reports:
        if report.consumer and report.transport not in ("database", "celery"):
            found[report.queue or report.transport].add(report.consumer)
    of_celery = set(called_queues().values())
    declared = {
        # As in outbox_consume, a queue runs a Celery task only if it names the task's consumer.
        queue.name: {
            it.name for it in queue.receivers(consumers) if queue.consumers or not it.is_celery_task
        }
        for queue in broker_queues()
        if queue.name not in of_celery
    }
    stored = outbox_settings().celery.receive_from
    return {queue: names for queue, names in {**found, **declared}.items() if queue not in stored}


def _inside_relay(consumer: Consumer, consumers: Sequence[Consumer]) -> tuple[str, ...]:
    """Return the consumer's topic patterns that are routed to the local publisher.

    For these topics the consumer runs inside the relay, so pausing the consumer means pausing the
    topics. Raise ``PauseRefused`` if pausing them would also stop another consumer or publisher.
    """
    held = []
    for pattern in consumer.patterns:
        routes = [each for each in routes_of(pattern) if may_subscribe(pattern, each.pattern)]
        if not any(is_local(alias) for route in routes for alias in route.publishers):
            continue
        others = {
            each.name
            for each in consumers
            if each is not consumer
            and any(overlap(pattern, own) and may_subscribe(own, pattern) for own in each.patterns)
        }
        others |= {
            alias
            for route in routes_of(pattern)
            for alias in route.publishers
            if not is_local(alias)
        }
        if others:
            text = _(
                "'%(name)s' cannot be paused alone, because it runs inside the relay, and the messages of"
                " '%(pattern)s' also go to %(others)s. Pause the topic instead, or use the database transport."
            )
            if not supports_deliveries():
                text = _(
                    "'%(name)s' cannot be paused alone, because it runs inside the relay, and the messages"
                    " of '%(pattern)s' also go to %(others)s. Pause the topic instead."
                )
            words = {"name": consumer.name, "pattern": pattern, "others": _listed(others)}
            raise PauseRefused("shared_topic", text % words)
        held.append(pattern)
    return tuple(held)


def _processes_for(kind: str, name: str, alias: str) -> Sequence[ConsumerSeen]:
    """Return the consumer processes, or none for a topic of events, whose pause they do not affect."""
    return () if kind == PauseKind.TOPIC and not task_of(name) else consumer_processes(alias)


def _refuse_celery(kind: str, name: str, processes: Sequence[ConsumerSeen]) -> None:
    if kind == PauseKind.TOPIC:  # That is how the pause of a task is stored.
        kind, name = TASK, task_of(name)
    if kind == PauseKind.QUEUE and name in outbox_settings().celery.receive_from:
        raise _stored_queue(name)
    if name and (queue := celery_queue_of(kind, name, processes)):
        text = _(
            "'%(name)s' cannot be paused here, because Celery workers receive its messages. Pause their"
            " topic in the project that sends them, with outbox_pause --topic. To stop those that are"
            " already in the broker too, run 'celery control cancel_consumer %(queue)s', and later"
            " 'add_consumer'. A pause by cancel_consumer ends when a worker restarts."
        )
        raise PauseRefused("celery", text % {"name": name, "queue": queue})


def _stored_queue(name: str) -> PauseRefused:
    text = _(
        "The queue '%(name)s' cannot be paused, because the durable inbox only stores its events. Pause"
        " their topics with outbox_pause --topic, or their consumers with outbox_pause %(options)s."
    )
    names = sorted(each.name for each in all_consumers() if not each.runs_tasks)
    options = " ".join(f"--consumer {quote(each)}" for each in names or ["NAME"])
    return PauseRefused("celery", text % {"name": name, "options": options})


def _gets_deliveries(name: str, alias: str) -> bool:
    """Return whether a consumer of this name is stored, and has or can get open deliveries."""
    stored = stored_consumers(alias).filter(name=name).first() if has_deliveries(alias) else None
    if stored is None:
        return False
    routes = [route for pattern in stored.patterns for route in routes_of(pattern)]
    is_routed = any(each in route.publishers for route in routes for each in database_publishers())
    return is_routed or Delivery.objects.using(alias).filter(destination=stored).open().exists()


def _refuse_for_one_tenant(queue: str) -> None:
    hook = configured()
    if hook is not None and current_tenant() is not None and not hook.is_shared(Pause):
        text = _(
            "The queue '%s' serves all tenants, so it cannot be paused for one. Pause this tenant's topic, or"
            " pause the queue while no tenant is active."
        )
        raise PauseRefused("tenant", text % queue)


def _unknown(text: str, name: str, known: Iterable[str]) -> PauseRefused:
    return PauseRefused("unknown", text % {"name": name, "known": _listed(known) or "-"})


def _listed(names: Iterable[str]) -> str:
    return ", ".join(f"'{each}'" for each in sorted(names))
