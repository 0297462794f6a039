"""The guarantees that must hold after the faults have ended and the shop has caught up.

The oracle reads the tables with plain SQL, so that it shares little code with what it judges.
"""

import time
from collections import Counter, defaultdict
from itertools import pairwise
from typing import NamedTuple
from uuid import UUID

from tests.faults.seeded.call_oracle import CallOracle
from tests.faults.seeded.endpoints import SUBSCRIPTIONS
from tests.faults.seeded.options import MARKER, MAX_ATTEMPTS

#: The topic that nobody handles. Its messages must end as dead messages in the outbox.
_UNROUTABLE = "void.changed"
_UNRULY = ("sleeping", "computing", "querying", "forking", "closing", "logging", "converting")
# One statement, because work moves between the two tables.
_OPEN_ROWS = """
SELECT (SELECT count(*) FROM django_outbox_outboxmessage WHERE status = 'pending')
    + (SELECT count(*) FROM django_outbox_delivery WHERE status IN ('pending', 'blocked'))
"""


class Event(NamedTuple):
    """A committed event. ``fate`` tells its main handler how to behave."""

    topic: str
    fate: str
    account: int
    aggregate: int
    sequence: int


class Oracle:
    def __init__(self, deployment, queues):
        self._deployment, self._queues = deployment, queues
        self._options, self._query = deployment.options, deployment.database.query

    def wait(self, patience):
        """Wait until no work is left, and report a standstill if that takes more than ``patience`` seconds."""
        deadline = time.monotonic() + patience
        while self._has_work():
            if time.monotonic() > deadline:
                self._blame("standstill", [f"{self._open_rows()} open rows"])
                return
            time.sleep(0.3)

    def check(self, faults, outage_count):
        """Report every violation. All processes must have stopped."""
        self._read()
        self._check_effects()
        self._check_order()
        self._check_latest()
        self._check_dead_letters()
        self._check_outbox()
        self._check_deliveries()
        self._check_task_results()
        self._check_attempts(len(faults) + outage_count)
        self._check_plaintext()
        self._check_supervised()
        CallOracle(self._deployment).check(faults)
        if self._options.has_two_services:
            self._check_stored()
            self._check_counts()
        elif self._queues:
            self._check_broker()
        if self._options.webhooks:
            for code, example in self._deployment.endpoints.violations(self._events):
                self._blame(code, [example])

    def statistics(self):
        """Return figures that show how much the schedule has exercised."""
        times = sorted(at for (at,) in self._query("SELECT at FROM shop_effect"))
        accepted = self._deployment.endpoints.accepted.values()
        published = [each.id for each in self._queues.published] if self._queues else []
        return {
            "events": len(self._events),
            "effects": len(self._effects),
            "unruly_events": sum(each.fate in _UNRULY for each in self._events.values()),
            "handler_calls": len(self._calls()),
            "dead_letters": len(self._dead_letters()),
            "webhooks": sum(len(set(ids)) for ids in accepted),
            "repeated_webhooks": sum(len(ids) - len(set(ids)) for ids in accepted),
            "published": len(set(published)),
            "repeated_publications": len(published) - len(set(published)),
            "longest_gap": round(max((b - a for a, b in pairwise(times)), default=0), 1),
            **CallOracle(self._deployment).statistics(),
        }

    def _query_all(self, statement):
        """Return the statement's rows from the databases of all projects."""
        return [row for each in self._deployment.projects for row in each.database.query(statement)]

    def _open_rows(self):
        return sum(count for (count,) in self._query_all(_OPEN_ROWS))

    def _has_work(self):
        if self._open_rows():
            return True
        if self._options.on_database:
            return False
        # A queue's length leaves out unacknowledged messages, so wait for the outcomes themselves.
        self._read()
        if self._must_succeed - set(self._effects) or self._must_fail - self._dead_letters():
            return True
        # A second copy of a message may still be going through its retries.
        last_call = (self._deployment.folder / "calls").stat().st_mtime
        return time.time() < last_call + 3 or self._queues.waiting()

    def _read(self):
        rows = self._query_all(
            "SELECT message_id, topic, fate, account, aggregate, sequence FROM shop_change"
        )
        self._events = {key: Event(*columns) for key, *columns in rows}
        self._effects = self._query("SELECT consumer, message_id FROM shop_effect ORDER BY id")
        self._must_succeed, self._must_fail = set(), set()
        for key, event in self._events.items():
            for consumer in self._consumers_of(event):
                fails = event.fate in ("failing", "rejected") and consumer != "audit"
                (self._must_fail if fails else self._must_succeed).add((consumer, key))
        if self._queues:
            self._queues.collect()

    def _consumers_of(self, event):
        if event.topic.startswith("order."):
            # A Celery message reaches only the task that it names.
            has_audit = self._options.on_database or self._options.cloud_events
            return ["ledger", "audit"] if has_audit else ["ledger"]
        charges = "charges" if self._options.cluster else "celery"
        main = {"note.made": "notes", "task": "django-tasks", "charge.due": charges}
        return [] if event.topic == _UNROUTABLE else [main[event.topic]]

    def _blame(self, code, examples):
        for example in examples:
            self._deployment.report(code, example)

    def _check_effects(self):
        """Check that each consumer has handled each committed event exactly once, and nothing else."""
        counts = Counter(self._effects)
        self._blame("effect_lost", self._must_succeed - counts.keys())
        self._blame("effect_unexpected", counts.keys() - self._must_succeed)
        self._blame("effect_repeated", [each for each, count in counts.items() if count > 1])

    def _check_order(self):
        """Check the order of each aggregate wherever it is promised."""
        if self._options.transport != "rabbitmq" or self._options.partitions:
            for consumer in ("ledger", "audit", "charges"):
                keys = [key for name, key in self._effects if name == consumer]
                self._blame("effect_out_of_order", self._overtaken(keys))
        for path, keys in self._deployment.endpoints.accepted.items():
            if SUBSCRIPTIONS[path].ordered:
                self._blame("webhook_out_of_order", self._overtaken(keys))

    def _overtaken(self, keys):
        """Yield the events that first appear after a later event of their aggregate."""
        highest = defaultdict(int)
        for key in dict.fromkeys(keys):
            if event := self._events.get(key):
                if event.sequence < highest[event.aggregate]:
                    yield f"{key}: {event.sequence} after {highest[event.aggregate]}"
                highest[event.aggregate] = max(highest[event.aggregate], event.sequence)

    def _check_latest(self):
        """Check that the consumer with ``drop_stale`` has reached each newest state without going back."""
        if not self._options.drop_stale:
            return
        newest = defaultdict(int)
        for event in self._events.values():
            if event.topic.startswith("order."):
                newest[event.aggregate] = max(newest[event.aggregate], event.sequence)
        rows = self._query("SELECT aggregate, sequence, went_back FROM shop_latest")
        self._blame("state_went_back", [row for row in rows if row[2]])
        self._blame("state_not_newest", newest.items() ^ {row[:2] for row in rows})

    def _dead_letters(self):
        """Return the destination and the message id of the dead letters in the database and in RabbitMQ."""
        rows = self._query(
            "SELECT name, message_id FROM django_outbox_delivery AS delivery"
            " JOIN django_outbox_destination AS destination ON destination.id = destination_id"
            " WHERE delivery.status = 'dead' AND name <> 'celery-tasks'"
        )
        found = {(name, _text(key)) for name, key in rows}
        for letter in self._queues.dead if self._queues else ():
            event = self._events.get(letter.id)
            found.add((self._consumers_of(event)[0] if event else "unknown", letter.id))
        return found

    def _check_dead_letters(self):
        """Check that exactly those events are dead letters whose handler was told to fail."""
        dead = self._dead_letters()
        self._blame("dead_letter_missing", self._must_fail - dead)
        self._blame("dead_letter_unexpected", dead - self._must_fail)
        unstored = self._query("SELECT message_id, reason FROM django_outbox_storeddeadletter")
        self._blame("dead_letter_unexpected", unstored)

    def _check_outbox(self):
        rows = self._query_all(
            "SELECT status, topic, lease_token, message_id, last_error FROM django_outbox_outboxmessage"
        )
        self._blame("message_left_open", [row for row in rows if row[0] == "pending" or row[2]])
        dead = {_text(row[3]) for row in rows if row[0] == "dead"}
        unroutable = {key for key, event in self._events.items() if event.topic == _UNROUTABLE}
        self._blame("message_wrongly_dead", dead - unroutable)
        self._blame("unroutable_not_dead", unroutable - dead)

    def _check_deliveries(self):
        left_open = self._query(
            "SELECT id, destination_id, message_id, status, last_error FROM django_outbox_delivery"
            " WHERE status IN ('pending', 'blocked') OR lease_token IS NOT NULL OR is_running"
        )
        self._blame("delivery_left_open", left_open)
        orphans = self._query(
            "SELECT id, message_id FROM django_outbox_delivery WHERE status = 'dead'"
            " AND message_id NOT IN (SELECT message_id FROM django_outbox_outboxmessage)"
        )
        self._blame("needed_message_pruned", orphans)

    def _check_task_results(self):
        """Check that the tasks' results agree with their effects. Only pruning may remove a result."""
        if not self._options.tasks:
            return
        results = self._deployment.task_results()
        for key in (key for key, event in self._events.items() if event.topic == "task"):
            status = "SUCCESSFUL" if ("django-tasks", key) in self._must_succeed else "FAILED"
            may_be_pruned = key not in results and self._options.retention < 600
            if results.get(key) != [status, True] and not may_be_pruned:
                self._blame("task_wrong_result", [(key, results.get(key))])

    def _calls(self):
        lines = (self._deployment.folder / "calls").read_text().splitlines()
        return [tuple(line.split()) for line in lines]

    def _check_attempts(self, fault_count):
        calls = self._calls()
        self._blame("too_many_attempts", [each for each in calls if int(each[2]) > MAX_ATTEMPTS])
        # Each fault can leave a copy with its own attempts. A batch that fails is tried again in halves.
        most = MAX_ATTEMPTS * (1 + fault_count) * (6 if self._options.batch else 1)
        counts = Counter(each[:2] for each in calls)
        self._blame("too_many_calls", [each for each in counts.items() if each[1] > most])

    def _check_supervised(self):
        """Check that no child of a supervisor has died, unless it was killed, or frozen beyond a time limit."""
        for log in self._deployment.folder.glob("consumer-*.log"):
            text = log.read_text(errors="replace")
            explained = text.count("Timeout (0:") + self._deployment.killed_children.count(log.stem)
            if text.count("A worker process with the id") > explained:
                self._blame("unexpected_exit", [f"a child in {log.name}"])

    def _check_plaintext(self):
        """Check that the personal value is in no table, log or queue."""
        places = {log.name: log.read_bytes() for log in self._deployment.folder.glob("*.log")}
        for project in self._deployment.projects:
            places[f"the database of {project.settings}"] = project.database.dump()
            places[f"the server's log of {project.settings}"] = project.database.log.read_bytes()
        for each in (*self._queues.published, *self._queues.dead) if self._queues else ():
            places[f"the message {each.id}"] = each.raw
        self._blame("plaintext", [name for name, raw in places.items() if MARKER.encode() in raw])

    def _check_stored(self):
        """Check that the receiver has stored every message, instead of leaving or dead-lettering it."""
        self._blame("left_in_queue", self._queues.waiting())
        self._blame("dead_letter_unexpected", [each.id for each in self._queues.dead])

    def _check_counts(self):
        """Check that the reader has recorded the relays' numbers, and has neither a report nor a gap."""
        rows = self._query("SELECT missing FROM django_outbox_receivedseries")
        self._blame("false_alarm", [str(each) for (each,) in rows if str(each) != "[]"])
        if self._options.cloud_events and not rows:
            self._blame("not_counted", ["the reader has recorded no numbers"])

    def _check_broker(self):
        """Check that the broker has got every committed order event, in order, and nothing else."""
        published = [each.id for each in self._queues.published]
        wanted = {key for key, event in self._events.items() if event.topic.startswith("order.")}
        self._blame("publication_lost", wanted - set(published))
        self._blame("publication_unexpected", set(published) - wanted)
        self._blame("publication_out_of_order", self._overtaken(published))
        self._blame("left_in_queue", self._queues.waiting())
        unexplained = [
            each.id for each in self._queues.dead if "x-outbox-reason" not in each.headers
        ]
        self._blame("dead_letter_without_reason", unexplained)


def _text(message_id):
    """Return a UUID column's value in its usual form, whichever type the database uses for it."""
    return str(UUID(str(message_id)))
