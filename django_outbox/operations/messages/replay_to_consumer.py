"""Send published messages to a single consumer, typically one that was added later.

The outbox rows are not changed. The messages are sent directly to the consumer's queue with their
original ids, and the broker confirms each one. With the database transport, the consumer gets new
deliveries instead, as it always does for received events. Messages of the same aggregate are sent in order.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from typing import Final
from uuid import UUID

from django.db.models import Q

from django_outbox.conf import celery_app_path, has_receive_setting, outbox_settings
from django_outbox.consumers.inbox import forget, remembered
from django_outbox.consumers.registry import (
    REACTION_SUFFIX,
    Consumer,
    all_consumers,
    consumer_named,
    is_registered,
)
from django_outbox.databases import database_for, outbox_alias
from django_outbox.deliveries.destinations import (
    database_publishers,
    has_deliveries,
    routed_consumers,
    store_consumers,
    stored_consumers,
)
from django_outbox.deliveries.recovery.rules import Rule, Verb, may, ruled
from django_outbox.deliveries.recovery.stages import HAS_REVOKE, Stage, in_stage
from django_outbox.deliveries.replay import deliver_again
from django_outbox.deliveries.vendors import store_for
from django_outbox.exceptions import NoQueueOfConsumer, ReplayStopped, UnknownConsumer
from django_outbox.messages import Message
from django_outbox.messages.received import ReceivedMessage
from django_outbox.messages.routing import (
    EVENT_KINDS,
    INCOMING_WEBHOOKS,
    TASK_CONSUMER,
    TASK_CONSUMERS,
    Kind,
    subscribes,
    task_for,
)
from django_outbox.models import Delivery, DestinationKind, OutboxMessageQuerySet
from django_outbox.models import Destination as StoredDestination
from django_outbox.operations.audit_trail import FORCED, REDELIVERED, RESENT, note_changes
from django_outbox.operations.messages.changes import CHUNK, Messages, Progress, id_chunks
from django_outbox.operations.messages.deliveries import keeping_first_runs, recall_successes
from django_outbox.operations.messages.external_requests import set_repeats_due
from django_outbox.operations.messages.forgotten import (
    Include,
    Skipped,
    consumer_or_default,
    discarded_among,
    forgotten_among,
    letters_among,
)
from django_outbox.operations.messages.loading import in_parts
from django_outbox.operations.messages.outcomes import has_delivery
from django_outbox.operations.messages.received_replays import had_by
from django_outbox.operations.messages.replay_memory import remembering
from django_outbox.operations.messages.replay_order import passed_among, passed_at_publisher
from django_outbox.operations.messages.search import MessageSearch
from django_outbox.operations.messages.selection import every_message
from django_outbox.operations.receivers import (
    broker_queues,
    is_local,
    publishers_of,
    sharing_a_queue,
)
from django_outbox.publishers.base import Outcome, Receipt
from django_outbox.publishers.broker import Destination
from django_outbox.publishers.registry import configured_brokers, publisher_for
from django_outbox.relay.numbering import confirm_numbers, give_numbers, numbered_queue, with_number

#: What to do instead of ``--force``, if one command cannot reach both the inbox and the event.
FORGET_BY_HAND: Final = (
    "A consumer skips the events that it has already handled. To make it handle one again, first"
    " delete its ProcessedMessage row for that event, in the consumer's database. A successful request of"
    " once_outside() is not made again."
)


def destination_of(name: str, queue: str = "") -> AbstractContextManager[Destination]:
    """Return a context manager that yields a ``Destination`` for sending to the consumer ``name``.

    The messages become deliveries if the consumer uses the database transport and no ``queue`` is
    given, or Celery task messages if ``name`` is a task. Otherwise they go to ``queue``, to the
    consumer's queue, or to the queue ``name`` of ``SEND_TO``. A connection to a queue is closed when the ``with`` block ends.

    :raises NoQueueOfConsumer: If the consumer's queue cannot be determined.
    :raises UnknownConsumer: If the database is the only transport and nobody has declared the
        consumer.
    :raises ImproperlyConfiguredOutbox: If a broker is needed but none is configured.
    """
    _refuse_reaction(name)
    if _is_plain_queue(name, queue):
        return nullcontext(Destination(partial(_publish, name), partial(_is_sent_to, name)))
    if not queue and (patterns := _patterns_in_database(name)):
        takes = partial(_subscribes, patterns)
        return nullcontext(Destination(partial(_deliver, name), takes, keeps_order=True))
    if alias := _publisher_of_task(name, queue):
        tasks = outbox_settings().publishers[alias].options["TASKS"]
        takes = partial(_calls, tasks, name)
        if not queue and _runs_here(name):
            return nullcontext(Destination(partial(_deliver, name), takes, keeps_order=True))
        return nullcontext(Destination(partial(_publish, alias), takes))
    if not queue and _gets_only_received(name):
        return nullcontext(Destination(partial(_deliver, name), lambda topic: False))
    if not (queue or is_registered(name) or any(it.name == name for it in broker_queues())):
        _refuse_unless_queue(name)
    _refuse_local(name)
    return configured_brokers()[0].destination(name, queue)


def publisher_to(name: str, queue: str) -> str | None:
    """Return the alias of the publisher that sends a replay to this Celery queue or task, if one does."""
    if _is_plain_queue(name, queue):
        return name
    if not queue and (_patterns_in_database(name) or _runs_here(name)):
        return None
    return _publisher_of_task(name, queue)


def _is_plain_queue(name: str, queue: str) -> bool:
    """Return whether the replay names a queue that has a list in ``SEND_TO``.

    :raises NoQueueOfConsumer: If it names one consumer of such a queue, which cannot be reached alone.
    """
    queues = outbox_settings().celery.plain_queues
    if queue in queues and name != queue:
        raise NoQueueOfConsumer(plain_queue_advice([queue]))
    return name in queues and (queue == name or not (queue or is_registered(name)))


def _refuse_unless_queue(name: str, consumers: Sequence[str] = ()) -> None:
    """Say what to type instead of an unknown name, if the project sends events to Celery's queues."""
    hints = []
    tasks = [it.options.get("TASKS") for it in outbox_settings().publishers.values()]
    names = sorted({name for it in tasks if isinstance(it, Mapping) for name in it.values()})
    if names and not any(broker.is_configured for broker in configured_brokers()):
        hints.append(f"This project's events go to {', '.join([*consumers, *names])}.")
    if queues := outbox_settings().celery.plain_queues:
        hints.append(plain_queue_advice(queues))
    if hints:
        raise UnknownConsumer(name, [], hint=" ".join(hints))


def plain_queue_advice(queues: Sequence[str]) -> str:
    """Return how to replay events to these queues, which have a list in ``SEND_TO``."""
    names = " or ".join(queues)
    return (
        "A replay to a queue with a list in SEND_TO names only the queue, and reaches all of its"
        f" consumers. Use --consumer {names}, or --new-consumer {names} if the queue is new. To give"
        " earlier events to one task, run outbox_replay --consumer TASK in the receiving service."
    )


def _is_sent_to(queue: str, topic: str) -> bool:
    return queue in publishers_of(topic)


def _refuse_local(name: str) -> None:
    if any(broker.is_configured for broker in configured_brokers()):
        return
    if is_registered(name) and all(map(is_local, outbox_settings().publishers)):
        raise NoQueueOfConsumer(
            f"{name!r} runs in the relay, because of LocalPublisher, so a replay cannot reach it"
            " alone. Replay to all consumers instead, without --consumer, --new-consumer or --force."
            f" {FORGET_BY_HAND}"
        )


def _refuse_reaction(name: str) -> None:
    if (
        name.endswith(REACTION_SUFFIX)
        and is_registered(name)
        and all(each.name != name for each in all_consumers())
    ):
        raise NoQueueOfConsumer(
            f"{name!r} is a reaction, which cannot be replayed, because it runs only when a message"
            f" becomes a dead letter. If it has failed, run outbox_requeue --consumer {name} --all."
        )


def _publisher_of_task(name: str, queue: str) -> str | None:
    """Return the alias of the publisher that calls the Celery task ``name``, or None if there is none.

    Raise ``NoQueueOfConsumer`` if only the task or only the queue belongs to such a publisher,
    because Celery workers would reject the plain events that a replay to a queue sends.
    """
    candidates: set[str] = set()
    for alias, config in outbox_settings().publishers.items():
        tasks, its_queue = config.options.get("TASKS"), config.options.get("QUEUE")
        if not isinstance(tasks, Mapping):
            continue
        if name in tasks.values():
            if queue in ("", its_queue):
                return alias
            candidates.add(name)
        elif its_queue == (queue or name):
            candidates.update(tasks.values())
    if candidates and not is_registered(name):
        raise NoQueueOfConsumer(
            "A replay to Celery workers needs the name of a task, whose publisher chooses the queue."
            f" Use --consumer {' or '.join(sorted(candidates))}, without --queue."
        )
    return None


def forced_consumer(name: str, queue: str = "") -> Consumer:
    """Return the consumer, or that of the Celery task ``name``, whose inbox a forced replay changes.

    :raises UnknownConsumer: If this project declares no such consumer or consumer task.
    """
    if _is_plain_queue(name, queue):
        hint = (
            "That is a queue, and --force needs the inbox of one of its consumers. Run outbox_replay"
            " --consumer TASK --force in the receiving service."
        )
        raise UnknownConsumer(name, [], hint=hint)
    if is_registered(name):
        return consumer_named(name)
    if not (alias := _publisher_of_task(name, queue)):
        return consumer_named(name)
    from django_outbox.brokers.celery.task import consumer_task_named

    task = consumer_task_named(name, outbox_settings().publishers[alias].options.get("APP", ""))
    if task is None:
        hint = (
            "--force needs the task's inbox, but this project's Celery app has no consumer task of"
            f" that name. Replay without --force. {FORGET_BY_HAND}"
        )
        raise UnknownConsumer(name, [], hint=hint)
    return task.outbox_consumer


def kinds_for(name: str, queue: str = "", *, force: bool = False) -> tuple[Kind, ...]:
    """Return the kinds of outbox rows that can be replayed to the consumer ``name``.

    Events always can. Incoming webhooks and received events never reach a broker, so they are included
    only if the consumer uses the database transport and no broker ``queue`` is given. The calls of durable tasks
    also need ``force``.
    """
    if queue:
        return EVENT_KINDS
    if not _patterns_in_database(name):
        return (*EVENT_KINDS, Kind.RECEIVED) if _gets_only_received(name) else EVENT_KINDS
    return (*EVENT_KINDS, Kind.RECEIVED, Kind.INCOMING_WEBHOOK, *[Kind.DURABLE_TASK] * force)


def handles_webhooks(name: str, queue: str = "") -> bool:
    """Return whether a replay can reach this consumer with incoming webhooks that its patterns name."""
    patterns = () if queue else _patterns_in_database(name)
    return any(pattern.partition(".")[0] == INCOMING_WEBHOOKS for pattern in patterns)


def replayable_to(name: str, *, is_named: bool) -> Q:
    """Return a filter that leaves out the calls which a replay to their consumer would not run.

    ``is_named`` says whether the operator has selected them by id.
    """
    if name not in TASK_CONSUMERS or not has_deliveries(outbox_alias()):
        return Q()
    refused = ruled(Verb.REPLAY_ONE, Delivery, Rule.NO)
    if not is_named:
        refused |= ruled(Verb.REPLAY_ONE, Delivery, Rule.IF_NAMED)
    if name == TASK_CONSUMER:  # The stored result of a Django task keeps it expired.
        refused |= in_stage(Delivery, Stage.EXPIRED)
    # Once its delivery is pruned, nothing shows that a call was requeued after its revoke.
    return ~has_delivery(refused) & (~HAS_REVOKE.where | has_delivery(Q()))


def _patterns_in_database(name: str) -> Sequence[str]:
    """Return the consumer's topic patterns if it uses the database transport, or else an empty
    tuple.
    """
    if is_registered(name):
        return next((each.patterns for each in routed_consumers() if each.name == name), ())
    if _is_plain_queue(name, "") or not database_publishers() or not has_deliveries(outbox_alias()):
        return ()
    if stored := stored_consumers().filter(name=name).first():
        return list(stored.patterns)
    if any(broker.is_configured for broker in configured_brokers()) or _publisher_of_task(name, ""):
        return ()
    stored_names = sorted(stored_consumers().values_list("name", flat=True))
    _refuse_unless_queue(name, stored_names)
    raise UnknownConsumer(name, stored_names)


def _gets_only_received(name: str) -> bool:
    """Return whether this consumer, which has no patterns, gets deliveries of the events that name it."""
    if not (celery_app_path() and has_deliveries(outbox_alias())):
        return False
    if is_registered(name):
        return has_receive_setting() or _runs_here(name)
    return stored_consumers().filter(name=name).exists()


def _runs_here(name: str) -> bool:
    """Return whether this task has had events here. Two services may share their code, so only the data tells.

    The broker cannot then bring it an event again, because a duplicate gets no second delivery.
    """
    if not (
        is_registered(name)
        and consumer_named(name).is_celery_task
        and has_deliveries(outbox_alias())
    ):
        return False
    return (
        Delivery.objects.using(outbox_alias())
        .filter(destination__in=stored_consumers().filter(name=name))
        .exists()
    )


def taken_among_received(name: str, topics: Mapping[UUID, str], *, is_chosen: bool) -> set[UUID]:
    """Return the ids of those received events, which are given with their topics, that the consumer takes.

    A task without topics takes only the events that it has had, unless the operator has chosen
    others for it (``is_chosen``).
    """
    if not topics:
        return set()
    if patterns := _patterns_in_database(name):
        return {
            key for key, topic in topics.items() if topic == name or _subscribes(patterns, topic)
        }
    return set(topics) if is_chosen else had_by(name, list(topics), outbox_alias())


def _subscribes(patterns: Sequence[str], topic: str) -> bool:
    return any(subscribes(pattern, topic) for pattern in patterns)


def _renew(name: str, messages: Sequence[Message]) -> set[UUID]:
    """Give the consumer deliveries of the messages, and return the ids of those that still exist."""
    declared = [consumer_named(name)] if is_registered(name) else []
    [stored] = store_consumers(declared) or [stored_consumers().get(name=name)]
    return deliver_again(messages, stored.id, outbox_alias())


def _deliver(name: str, messages: Sequence[Message]) -> list[Receipt]:
    existing = _renew(name, messages)
    return [
        Receipt(each.id, Outcome.CONFIRMED)
        if each.id in existing
        else Receipt(each.id, Outcome.REJECTED, "the message has just been pruned")
        for each in messages
    ]


def _publish(alias: str, messages: Sequence[Message]) -> list[Receipt]:
    """Send the messages with this publisher, and end its deliveries of them, which would send them again."""
    publisher = publisher_for(alias)
    using = outbox_alias()
    numbers = {}
    if queue := numbered_queue(publisher):
        numbers = give_numbers(database_for(using), queue, messages)
    receipts = list(publisher.publish([with_number(it, numbers.get(it.id)) for it in messages]))
    confirm_numbers(database_for(using), numbers, receipts)
    if has_deliveries(using):
        own = Delivery.objects.using(using).filter(
            destination__kind=DestinationKind.PUBLISHER,
            destination__name=alias,
            message_id__in=[it.message_id for it in receipts if it.outcome is Outcome.CONFIRMED],
        )
        store_for(using).finish_replayed(own)
    return receipts


def _calls(tasks: Mapping[str, str], name: str, topic: str) -> bool:
    return task_for(tasks, topic) == name


@dataclass(frozen=True, slots=True)
class Sent:
    """The numbers of messages that a replay to one consumer sent and skipped."""

    sent: int = 0
    not_taken: int = 0
    """The number of messages skipped because the consumer does not handle their topic."""
    forgotten: int = 0
    """The number of old messages skipped because the consumer's inbox may have forgotten them."""
    discarded: int = 0
    """The number of messages skipped because they were discarded for the consumer, or for another one of its queue."""
    passed: int = 0
    """The number of messages skipped because the consumer has run later events of their aggregate."""


@remembering()
def replay_to_consumer(
    messages: Messages,
    name: str,
    *,
    queue: str = "",
    force: bool = False,
    repeat_requests: bool = False,
    include: Include = Include.NONE,
    is_named: bool = False,
    is_chosen: bool = False,
    is_new: bool = False,
    out_of_order: bool = False,
    chunk: int = CHUNK,
    progress: Progress | None = None,
) -> Sent:
    """Send the published messages among ``messages`` to the consumer called ``name``.

    Return the numbers of sent and skipped messages. If ``queue`` is not given, a consumer on the
    database transport gets new deliveries, and the queue of any other consumer is looked up in
    ``OUTBOX["TOPOLOGY"]``. It is the queue with the consumer's name, or else the only queue that
    lists the consumer or whose bindings cover its topics. If ``name`` is a Celery task, the
    publisher that lists it in ``TASKS`` sends the messages. Other consumers of the same queue skip
    the messages that they have already processed.

    With ``force``, the messages are first removed from the consumer's inbox, so that its handler runs again.
    It then repeats its requests of ``once_outside()`` only with ``repeat_requests``.
    Without ``force``, old messages are skipped if the inbox may have forgotten them, unless ``include`` covers them.
    Revoked calls are skipped, except for dead ones if the operator has named them (``is_named``).
    Events that the consumer would run after a later one of their aggregate need ``out_of_order``.
    With ``is_chosen``, a task without topics also gets the received events that it has not had.
    ``is_new`` says that the consumer has had none of the messages, where the outbox does not show that.

    :raises NoQueueOfConsumer: If the consumer's queue cannot be determined.
    :raises UnknownConsumer: If ``force`` is set and this project does not declare the consumer.
    :raises ReplayStopped: At the first message that the broker does not confirm.
    """
    sent = seen = not_taken = forgotten = discarded = passed = 0
    selected = messages.wanted if isinstance(messages, MessageSearch) else messages
    rerun = selected if force else None
    kinds = kinds_for(name, queue, force=force)
    forced = forced_consumer(name, queue) if force else None
    with destination_of(name, queue) as destination:
        for ids in id_chunks(messages, chunk):
            rows = every_message().published().filter(kind__in=kinds, id__in=ids)
            rows = rows.filter(replayable_to(name, is_named=is_named))
            # A reversed migration has dropped the source of such an event.
            rows = rows.exclude(kind=Kind.RECEIVED, event_id=None)
            unsent = skipped_for(
                name, queue, rows, Include.ALL if force else include, is_named=is_named
            )
            skipped = unsent.ids
            for found in in_parts(rows):
                topics = {it.id: it.topic for it in found if isinstance(it, ReceivedMessage)}
                received = taken_among_received(name, topics, is_chosen=is_chosen)
                taken = [it for it in found if it.id not in topics and destination.takes(it.topic)]
                taken += [it for it in found if it.id in received]
                wanted = [message for message in taken if message.id not in skipped]
                if not out_of_order:
                    wanted_ids = [message.id for message in wanted]
                    late = passed_at(name, queue, wanted_ids, rerun, is_new=is_new)
                    wanted = [message for message in wanted if message.id not in late]
                    passed += len(late)
                with keeping_first_runs(forced, wanted):
                    if forced is not None:
                        set_repeats_due(forced, wanted, is_due=repeat_requests)
                        _forget(forced, wanted)
                    own = [message for message in wanted if message.id not in received]
                    # A broker can lose them, and no row shows this replay.
                    if Kind.RECEIVED not in kinds:
                        note_changes(RESENT, [(message.id, name) for message in own])
                    elif forced is None:
                        note_changes(REDELIVERED, [(message.id, name) for message in wanted])
                    _send(destination, own, sent)
                    sent += len(own)
                    if stored := [message for message in wanted if message.id in received]:
                        sent += len(_renew(name, stored))
                not_taken += len(found) - len(taken)
                forgotten += sum(each.id in unsent.forgotten for each in taken)
                discarded += sum(each.id in unsent.discarded for each in taken)
            seen += len(ids)
            if progress is not None:
                progress(seen)
    return Sent(sent, not_taken, forgotten, discarded, passed)


def passed_at(
    name: str,
    queue: str,
    ids: Collection[UUID],
    forced: OutboxMessageQuerySet | None,
    *,
    is_new: bool,
) -> set[UUID]:
    """Return the ids of those messages that a replay to the consumer ``name`` would run out of order.

    Behind a broker, that is known only for a Celery queue or task whose publisher has deliveries.
    """
    if not has_deliveries(using := outbox_alias()):
        return set()
    rows = every_message().filter(message_id__in=ids)
    if Kind.RECEIVED in kinds_for(name, queue):
        stored = stored_consumers().filter(name=name).first()
        return passed_among(rows, stored, Verb.REPLAY_ONE, forced) if stored else set()
    publishers = StoredDestination.objects.using(using).filter(kind=DestinationKind.PUBLISHER)
    alias = publisher_to(name, queue)
    if not (alias and (publisher := publishers.filter(name=alias).first())):
        return set()
    with destination_of(name, queue) as destination:
        return passed_at_publisher(rows, publisher, destination.takes, is_new=is_new)


def _forget(consumer: Consumer, messages: Sequence[Message]) -> None:
    # The page of a received event finds its history by the id of its row.
    received = [it if isinstance(it, ReceivedMessage) else it.identified() for it in messages]
    handled = remembered(consumer, received)
    # Behind a broker, nothing else records the success, which a discard must restore.
    note_changes(FORCED, [(each, consumer.name) for each in handled])
    note_changes("replay", [(it.id, consumer.name) for it in received if it.id not in handled])
    if has_deliveries(outbox_alias()):
        # After a replay to all consumers, the new delivery does not know of the success either.
        own = Delivery.objects.using(outbox_alias()).filter(destination__name=consumer.name)
        recall_successes(own.filter(message_id__in=[it.id for it in messages], succeeded_at=None))
    forget(consumer, messages)


def skipped_for(
    name: str, queue: str, rows: OutboxMessageQuerySet, include: Include, *, is_named: bool
) -> Skipped:
    """Find the messages in one chunk of the outbox that a replay to the consumer ``name`` skips.

    No restore reaches a consumer behind a broker. So if the operator has named the messages
    (``is_named``), the replay takes the place of the restore there.
    """
    is_on_broker = Kind.RECEIVED not in kinds_for(name, queue)
    found = Skipped(discarded=_discarded_for(name, queue, rows, is_named=is_named))
    try:
        consumer: Consumer | None = forced_consumer(name, queue)
    except UnknownConsumer:  # On a broker, its inbox belongs to another service.
        consumer = None if is_on_broker else consumer_or_default(name)
    if include is Include.NONE or (consumer and include is Include.UNSEEN):
        found.forgotten = forgotten_among(rows, consumer) - found.discarded
    return found


def _discarded_for(
    name: str, queue: str, rows: OutboxMessageQuerySet, *, is_named: bool
) -> set[UUID]:
    """Return the ids of the messages for which a replay to the consumer ``name`` would undo a discard."""
    found: set[UUID] = set()
    names = {name, queue}
    is_own = Q(destination__kind=DestinationKind.CONSUMER, destination__name=name)
    is_publisher = Q(destination__kind=DestinationKind.PUBLISHER)
    if Kind.RECEIVED in kinds_for(name, queue):
        places = is_own | Q(destination__kind=DestinationKind.UNHANDLED)
    elif alias := publisher_to(name, queue):
        places = is_publisher & Q(destination__name=alias)
        names.add(outbox_settings().publishers[alias].options.get("QUEUE", ""))
    else:
        places = is_publisher & Q(destination__name__in=[it.alias for it in configured_brokers()])
        others = sharing_a_queue(name, queue)
        names |= others
        found |= discarded_among(rows, others if is_named else {name, *others})
    if not is_named:
        found |= {key for key, kept in letters_among(rows).items() if kept & names}
    if has_deliveries(rows.db):
        ids = list(rows.values_list("message_id", flat=True))
        own = Delivery.objects.using(rows.db).filter(places, message_id__in=ids)
        stays = may(Verb.RESTORE, Delivery)
        if not is_named:
            stays |= in_stage(Delivery, Stage.STOPPED)
        found.update(own.filter(stays).values_list("message_id", flat=True))
    return found


def _send(destination: Destination, messages: list[Message], sent_before: int) -> None:
    """Send the messages in sub-batches, and raise ``ReplayStopped`` if one is not confirmed.

    ``sent_before`` is the number of messages that the replay has already sent, for the total in
    that error.
    """
    unsent = {message.id: message for message in messages}
    for batch in [messages] if messages and destination.keeps_order else _rounds(messages):
        receipts = destination.publish(batch)
        for receipt in receipts:
            if receipt.outcome is Outcome.CONFIRMED:
                del unsent[receipt.message_id]
        failed = next((each for each in receipts if each.message_id in unsent), None)
        if failed is not None:
            raise ReplayStopped(
                sent_before + len(messages) - len(unsent),
                failed.message_id,
                failed.reason or failed.outcome.name.lower().replace("_", " "),
                _just_before(unsent.values()),
            )


def _rounds(messages: Sequence[Message]) -> list[list[Message]]:
    """Split the messages into sub-batches that contain at most one message of each aggregate."""
    rounds: list[list[Message]] = []
    earlier: Counter[tuple[str, str]] = Counter()
    for message in messages:
        aggregate = (message.aggregate_type, message.aggregate_id)
        number = earlier[aggregate]
        if message.is_ordered:
            earlier[aggregate] += 1
        if number == len(rounds):
            rounds.append([])
        rounds[number].append(message)
    return rounds


def _just_before(messages: Iterable[Message]) -> datetime:
    """Return a timestamp shortly before the oldest of these messages was enqueued."""
    first = min(message.created_at for message in messages if message.created_at is not None)
    return first.replace(microsecond=0) - timedelta(seconds=1)
