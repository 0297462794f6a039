"""What must happen to messages, as a reference model. This file is the specification.

A message has an *entry* in the outbox, and later one at each of its destinations, which is its
delivery. The reference is told what applications, operators and destinations do, and predicts every
entry from that. Only what a process claims and starts is its own choice. ``compare()`` learns those
choices from the tables after each step, and checks that they were allowed.
"""

from collections import Counter, defaultdict
from dataclasses import dataclass, field, replace
from itertools import count

#: The places at which a message can have an entry.
OUTBOX, CONSUMER, TASKS, BROKER, ENDPOINT = "outbox", "ledger", "django-tasks", "broker", "endpoint"
#: These apply an effect once. A broker and an endpoint may get a message again after a crash.
EXACTLY_ONCE = (CONSUMER, TASKS)
#: The statuses of an entry. A published message is done.
OPEN, DONE, DEAD, DISCARDED = "open", "done", "dead", "discarded"
#: What a publisher, a handler or an endpoint does with a message.
SUCCEED, FAIL, REJECT, OUTAGE = "succeed", "fail", "reject", "outage"
#: What a worker does instead with a task that has missed its deadline.
EXPIRE = "expire"
#: What a handler does if it raises ``PostponeConsumer``.
BAN = "ban"
#: A message that was never attempted and could still run. An operator may have discarded some or all of it.
CANCELLABLE = ("waiting", "partly waiting", "restorable")
MAX_ATTEMPTS = 2
#: A service is down once this many messages have failed in a row, each for the first time.
IN_A_ROW = 3


@dataclass
class Message:
    topic: str
    aggregate: str | None
    destinations: tuple[str, ...]
    blocks_when_dead: bool
    is_cancelled: bool = False
    is_received: bool = False
    # Only for tasks, whose aggregate is their lock.
    has_deadline: bool = False
    is_overdue: bool = False
    has_run: bool = False
    """Whether an attempt has had a result, after which the task must not expire."""
    may_have_run: bool = False
    """Whether an attempt may have been recorded, for example by a worker that had lost its lease."""


@dataclass
class Service:
    """What a consumer or task with ``outage_on`` calls. Its failures are numbered."""

    failures: int = 0
    cleared: int = 0
    """The number of failures before the latest attempt that has succeeded."""
    in_a_row: int = 0
    is_failing: bool = False
    may_probe: bool = False

    @property
    def is_down(self):
        return self.in_a_row >= IN_A_ROW


@dataclass
class Quota:
    """The limits of a consumer or task. A rate allows one claim until time passes."""

    max_concurrency: int | None = None
    has_rate: bool = False
    is_spent: bool = False
    is_banned: bool = False


@dataclass(eq=False)
class Entry:
    place: str
    number: int
    position: int
    """Orders the entries of an aggregate."""
    status: str = OPEN
    attempts: int = 0
    is_delayed: bool = False
    is_old: bool = False
    """Whether time has passed since the entry ended, so that it may be pruned."""
    # The claim. Its token stays valid after the lease has expired, until somebody takes it away.
    token: object = None
    holder: object = None
    is_leased: bool = False
    was_sent: bool = False
    # Only in the outbox.
    was_claimed: bool = False
    was_interrupted: bool = False
    is_first_try: bool = True
    is_replay: bool = False
    is_replay_old: bool = False
    # Only for deliveries.
    is_blocked: bool = False
    is_running: bool = False
    has_started: bool = False
    has_expired: bool = False
    started_late: bool = False
    counted_at_start: int = 0
    must_stop: bool = False
    was_stopped: bool = False
    last_outage: int = 0
    """The number of the service's failure that this entry has had last."""
    waits_for_service: bool = False
    has_stopped_blocking: bool = False
    lets_pass: set = field(default_factory=set)
    """The later deliveries that were running when this one was requeued, until their attempt ends."""

    def __str__(self):
        return f"{self.number} at {self.place}"

    def let_go(self, status=OPEN):
        self.status, self.token, self.holder = status, None, None
        self.is_leased = self.is_running = self.is_old = False
        self.counted_at_start, self.waits_for_service = 0, False

    def take_away(self, status=OPEN):
        """End the claim against the will of its holder. An attempt counted at its start remains."""
        self.attempts += self.counted_at_start
        self.was_interrupted |= self.token is not None
        self.let_go(status)


class Reference:
    """Messages are numbered in the order in which they were enqueued."""

    def __init__(self, seen):
        self.messages, self.entries, self.latest_with_key = {}, {}, {}
        self.paused_topics, self.paused_consumers = set(), set()
        self.effects = []
        """The (place, number) pairs whose handler has committed."""
        self.answers = {}
        """The answers that the holder of a token has received, by (token, number)."""
        self.services = {place: Service() for place in EXACTLY_ONCE}
        self.quotas = defaultdict(Quota)
        self.known = {}
        """What the holder of a token last saw of its service."""
        self.deaths = Counter()
        """How often a worker has made each (place, number) a dead letter."""
        self.has_locks = False
        self.positions = count()
        self.seen: Counter[str] = seen
        """How often each situation has occurred."""

    def at(self, place):
        return [each for each in self.entries.values() if each.place == place]

    def deliveries_of(self, number):
        return [e for e in self.entries.values() if e.number == number and e.place != OUTBOX]

    def _add(self, place, number, **values):
        entry = Entry(place, number, next(self.positions), **values)
        self.entries.setdefault((place, number), entry)

    # Order and pauses.

    def _aggregate_of(self, entry):
        """Return the other entries of the aggregate that are open, or dead and blocking."""
        blockers = (OPEN,) if entry.place == ENDPOINT else (OPEN, DEAD)
        aggregate = self.messages[entry.number].aggregate
        return [
            each
            for each in self.at(entry.place)
            if aggregate and each is not entry
            if (message := self.messages[each.number]).aggregate == aggregate
            if each.status in (blockers if message.blocks_when_dead else (OPEN,))
            if each.status == OPEN or not each.has_stopped_blocking
        ]

    def ahead_of(self, entry):
        """Return the entries that must end before this one is sent."""
        return [each for each in self.earlier_than(entry) if entry not in each.lets_pass]

    def earlier_than(self, entry):
        """Return the entries that may block this one."""

        def rank(each):  # In the outbox, the messages that have been attempted come first.
            is_tried = each.token or each.attempts or each.was_interrupted
            return (0, each.number) if each.place == OUTBOX and is_tried else (1, each.position)

        return [each for each in self._aggregate_of(entry) if rank(each) < rank(entry)]

    def state_of(self, entry):
        """Return what distinguishes the entry for an operator's action."""
        is_open, is_outbox = entry.status == OPEN, entry.place == OUTBOX
        states = {
            "cancelled": self.messages[entry.number].is_cancelled,
            "stopped": entry.status == DISCARDED and entry.was_stopped,
            entry.status: not is_open,
            "stopping": entry.must_stop,
            "started": entry.is_leased and entry.is_running,
            "claimed": entry.is_leased,
            "abandoned": entry.token is not None,
            "blocked": self.earlier_than(entry) if is_outbox else entry.is_blocked,
            "paused": self.is_paused(entry),
            "held back": entry.is_delayed and entry.waits_for_service and not entry.has_started,
            "retrying": entry.is_delayed and entry.attempts,
            "postponed": entry.is_delayed,
        }
        return next((name for name, applies in states.items() if applies), "due")

    def is_paused(self, entry):
        topic = self.messages[entry.number].topic
        is_matched = any(topic.startswith(each.rstrip("#")) for each in self.paused_topics)
        return is_matched or entry.place in self.paused_consumers

    def _obstacle(self, entry):
        """Return why the entry must not be claimed now, apart from its order."""
        obstacles = {
            entry.status: entry.status != OPEN,
            "leased": entry.is_leased,
            "not due": entry.is_delayed,
            "paused": self.is_paused(entry),
            "stopped": entry.must_stop,
        }
        return next((name for name, applies in obstacles.items() if applies), None)

    def _limit(self, place):
        """Return the limit that forbids another claim at this place."""
        quota, taken = self.quotas[place], sum(each.is_leased for each in self.at(place))
        limits = {
            "banned": quota.is_banned,
            "at its rate": quota.has_rate and quota.is_spent,
            "at its concurrency": quota.max_concurrency and taken >= quota.max_concurrency,
        }
        return next((name for name, applies in limits.items() if applies), None)

    def idle(self, place):
        """A process has found nothing to claim, although no transaction holds a lock."""
        for entry in self.at(place):
            if entry.status == OPEN:
                waits = self.earlier_than(entry) or entry.lets_pass & set(self._aggregate_of(entry))
                obstacle = self._obstacle(entry) or (waits and "blocked") or self._limit(place)
                assert obstacle, f"{entry} is due, but was not claimed"
                self.seen[f"{place}: left because {obstacle}"] += 1

    # Applications.

    def enqueued(self, number, message, *, is_delayed=False, key=None):
        self.messages[number] = message
        self._add(OUTBOX, number, is_delayed=is_delayed)
        if key:
            self.latest_with_key[key] = number

    def received(self, number, message):
        """Another service's event is published at once, and has only a consumer's delivery."""
        self.messages[number] = message
        self._add(OUTBOX, number, status=DONE, was_claimed=True, is_first_try=False)
        self._add(CONSUMER, number)

    def cancellability(self, number):
        """Return "missing", "attempted", "discarded" for good, or one of ``CANCELLABLE``."""
        entry, deliveries = self.entries.get((OUTBOX, number)), self.deliveries_of(number)
        if entry is None:
            return "missing"
        if self.messages[number].is_cancelled:
            return "discarded"
        if not entry.was_claimed:
            if entry.status == OPEN:
                return "waiting"
            return "restorable" if TASKS in self.messages[number].destinations else "discarded"
        is_handed_on = entry.status == DONE and entry.is_first_try and deliveries
        if not is_handed_on or any(each.has_started or each.has_expired for each in deliveries):
            return "attempted"
        states = {
            (OPEN,): "waiting",
            (DISCARDED, OPEN): "partly waiting",
            (DISCARDED,): "restorable",
        }
        return states.get(tuple(sorted({each.status for each in deliveries})), "attempted")

    def key_outcome(self, key, *, replaces):
        if key not in self.latest_with_key:
            return "new"
        replaces |= self.messages[self.latest_with_key[key]].has_deadline  # It would expire first.
        outcomes = {
            "waiting": "replaced" if replaces else "dropped",
            "partly waiting": "replaced",
            "restorable": "new",
            "discarded": "new",
        }
        return outcomes.get(self.cancellability(self.latest_with_key[key]), "too_late")

    def kept_waiting(self, number):
        """A transaction that found the message waiting has committed."""
        assert self.cancellability(number) in CANCELLABLE, f"{number} started while it was locked"

    def cancelled(self, number):
        self.kept_waiting(number)
        self.messages[number].is_cancelled = True
        for entry in (self.entries[OUTBOX, number], *self.deliveries_of(number)):
            entry.take_away(DISCARDED)

    # Processes.

    def sent(self, place, number, token, answer, attempt=None):
        """The holder of ``token`` has given the message to a publisher, handler or endpoint."""
        assert not self.messages[number].is_cancelled, f"{number} was cancelled, but sent"
        self.answers[token, number] = answer
        entry = self.entries.get((place, number))
        if entry is None or entry.token != token:
            assert place not in (OUTBOX, BROKER), f"{entry} was sent without a lease"
            return
        assert place == OUTBOX or entry.is_running, f"{entry} was sent without having started"
        assert place not in (OUTBOX, BROKER) or entry.is_leased, f"{entry} was sent too late"
        assert entry.attempts < MAX_ATTEMPTS, f"{entry} was sent without an attempt left"
        assert attempt in (None, entry.attempts + 1), f"{entry} was sent as attempt {attempt}"
        for each in self.ahead_of(entry):
            is_confirmed = self.answers.get((token, each.number)) == SUCCEED
            # In the outbox, a message may have been requeued since the claim.
            is_new = place == OUTBOX and each.token != token
            assert is_confirmed or is_new, f"{entry} has overtaken {each.number}"
        entry.was_sent = True
        if place == OUTBOX and answer == SUCCEED:
            for destination in self.messages[number].destinations:
                self._add(destination, number)

    def handled(self, place, number, token, answer):
        """A worker has dealt with a delivery. ``answer`` is None if it has called no handler."""
        entry, is_duplicate = self.entries.get((place, number)), (place, number) in self.effects
        is_held = entry is not None and entry.token == token
        message, service = self.messages[number], self.services[place]
        if answer != OUTAGE:  # The next probe need not wait.
            service.may_probe = True
        if answer == EXPIRE:
            if is_held:
                self._expired(entry)
            return
        if is_held and answer is not None and entry.started_late:
            assert message.may_have_run, f"{entry} ran although it had missed its deadline"
            self.seen[f"{place}: ran again after its deadline"] += 1
        message.has_run |= is_held and answer is not None
        message.may_have_run = True
        if answer is not None:
            assert not is_duplicate, f"the inbox has let {number} reach {place} again"
            self.sent(place, number, token, answer)
            if is_held and answer == SUCCEED:
                self.effects.append((place, number))
        elif is_held and entry.attempts < MAX_ATTEMPTS:
            assert is_duplicate, f"{entry} was skipped"
            self.seen[f"{place}: duplicate"] += 1
            self.answers[token, number] = SUCCEED
        known = self.known[token]
        is_news = is_held and (known.is_failing or known.failures > known.cleared)
        if answer != SUCCEED:
            is_news = known.is_failing and answer in (FAIL, REJECT, BAN)
        if is_news:
            self._service_answered(place)
        if answer == SUCCEED and is_news:
            service.cleared = max(service.cleared, known.failures)
        elif is_held and answer == OUTAGE and self._service_failed(entry):
            self.answers[token, number] = FAIL
        elif answer == BAN:
            self.quotas[place].is_banned = True
            self.answers[token, number] = OUTAGE  # It counts no attempt either.
        self.settled(place, number, token)
        if is_held and answer == BAN:
            entry.is_delayed = True
        if is_held and entry.status == DEAD:
            self.deaths[place, number] += 1
        if is_held and answer == OUTAGE and entry.status == OPEN and not entry.is_delayed:
            entry.is_delayed = entry.waits_for_service = True
        if answer == OUTAGE or known.is_down or is_news:
            self.known[token] = replace(service)

    def _service_failed(self, entry):
        """Return whether the attempt counts, because another one has succeeded since its last failure."""
        service, previous = self.services[entry.place], entry.last_outage
        entry.last_outage = service.failures = service.failures + 1
        if previous and previous <= service.cleared and not service.is_down:
            self.seen[f"{entry.place}: an outage counts"] += 1
            return True
        service.in_a_row += not previous
        service.is_failing, service.may_probe = True, False
        return False

    def _service_answered(self, place):
        service = self.services[place]
        for each in self.at(place) if service.is_down else ():
            if each.waits_for_service and each.is_delayed:
                self.seen[f"{place}: due after an outage"] += 1
                each.is_delayed = None if self.has_locks or each.is_blocked else False
        service.in_a_row, service.is_failing = 0, False

    def _expired(self, entry):
        is_late = entry.started_late and not self.messages[entry.number].has_run
        assert is_late, f"{entry} expired although it had started in time"
        self.seen[f"{entry.place}: expired"] += 1
        entry.has_expired = True
        entry.let_go(DISCARDED)
        entry.attempts, entry.has_started, entry.was_sent = 0, False, False

    def settled(self, place, number, token):
        """The holder of ``token`` has stored the outcome, which counts only if it is still valid."""
        entry, answer = self.entries.get((place, number)), self.answers.pop((token, number), None)
        if entry is None or entry.token != token:
            is_taken = entry is not None and entry.token is not None
            self.seen[f"{place}: settled {'after a takeover' if is_taken else 'too late'}"] += 1
            return
        if entry.attempts >= MAX_ATTEMPTS:  # A crash has used up the last one.
            answer = "exhausted"
            entry.let_go(DEAD)
        elif answer in (None, OUTAGE):
            entry.let_go()
        else:
            entry.attempts += 1
            is_last = answer == REJECT or entry.attempts == MAX_ATTEMPTS
            entry.let_go(DONE if answer == SUCCEED else DEAD if is_last else OPEN)
            entry.is_delayed = entry.status == OPEN
            entry.is_first_try &= answer == SUCCEED and not entry.was_interrupted
            entry.was_interrupted = False
        self.seen[f"{place}: {answer or 'not sent'}, then {entry.status}"] += 1
        for each in self.at(place) if answer not in (None, OUTAGE) else ():
            each.lets_pass.discard(entry)

    def time_passed(self):
        for message in self.messages.values():
            message.is_overdue = message.has_deadline
        for entry in self.entries.values():
            entry.is_leased, entry.is_delayed, entry.is_old = False, False, True
            entry.is_replay_old = entry.is_replay
        for service in self.services.values():
            service.may_probe = True
        for quota in self.quotas.values():
            quota.is_spent = quota.is_banned = False

    # Operators.

    def requeued(self, entry):
        """A dead entry gets new attempts. One that waits for a retry is due now."""
        if entry.status == DEAD:
            self._reopen(entry)
        if entry.place != OUTBOX:
            self.retried(entry)
        elif entry.attempts:
            entry.is_delayed = False

    def _reopen(self, entry):
        self.seen[f"{entry.place}: requeued"] += 1
        entry.let_go()
        entry.attempts, entry.must_stop, entry.was_interrupted = 0, False, False
        entry.last_outage = 0
        if entry.place != OUTBOX:
            others = [each for each in self._aggregate_of(entry) if each.status == OPEN]
            later = [each for each in others if each.position > entry.position]
            entry.lets_pass = {each for each in later if each.is_leased and each.is_running}
            entry.is_delayed = False
            for each in later:
                if each in entry.lets_pass:
                    self.seen[f"{entry.place}: requeued behind a running one"] += 1
                elif each.token or not each.is_blocked:
                    self._lose_turn(each)

    def _lose_turn(self, entry):
        """A later delivery that is not running makes way for a requeued one."""
        self.seen[f"{entry.place}: made way"] += 1
        entry.is_delayed = entry.is_delayed and not entry.waits_for_service
        entry.take_away()
        entry.is_blocked = True

    def retried(self, entry):
        """A delivery that waits for its due time is due now, and may be tried during an outage."""
        if entry.status == OPEN and entry.is_delayed and not (entry.is_blocked or entry.is_leased):
            entry.take_away()
            entry.is_delayed = False
            self.services.get(entry.place, Service()).may_probe = True
            self.quotas[entry.place].is_banned = False

    def reopened(self, entry, *statuses):
        if entry.status in statuses and not self.messages[entry.number].is_cancelled:
            self._reopen(entry)

    def killed(self, entry):
        if entry.status == OPEN:
            entry.take_away(DEAD)

    def stopped_blocking(self, entry):
        entry.has_stopped_blocking |= entry.status == DEAD

    def deleted(self, entry):
        if entry.status != OPEN:
            del self.entries[entry.place, entry.number]

    def delivered_again(self, entry):
        """A replay to one consumer keeps the place of a dead delivery, and creates others again."""
        if entry.status == DEAD:
            self._reopen(entry)
        elif entry.status == DISCARDED and not (entry.was_stopped or entry.has_expired):
            return  # Only a restore undoes a discard.
        elif entry.status != OPEN and not self.messages[entry.number].is_cancelled:
            self.deleted(entry)
            self._add_replayed(entry.place, entry.number)

    def _unfinished_beside(self, place, number):
        """Return the other open and dead entries of the message's aggregate, in their order."""
        aggregate = self.messages[number].aggregate
        entries = [each for each in self.at(place) if each.status in (OPEN, DEAD)]
        own = [
            it for it in entries if aggregate and self.messages[it.number].aggregate == aggregate
        ]
        return sorted((it for it in own if it.number != number), key=lambda each: each.position)

    def _add_replayed(self, place, number):
        """It goes before the first later event that follows those which are running."""
        self._add(place, number)
        passed = []
        for each in self._unfinished_beside(place, number):
            if each.is_leased and each.is_running:
                passed = []
            elif passed or each.number > number:
                passed.append(each)
        for each in passed:
            self.seen[f"{place}: moved behind a replay"] += 1
            each.position = next(self.positions)
            if each.status == OPEN and (each.token or not each.is_blocked):
                self._lose_turn(each)

    def _deliver_ahead(self, entry):
        """If later events wait, the consumer gets the aggregate's replays without a relay."""
        pending = [it for it in self._unfinished_beside(OUTBOX, entry.number) if it.status == OPEN]
        waiting = self._unfinished_beside(CONSUMER, entry.number)
        waiting += [each for each in pending if not each.is_replay]
        if any(each.number > entry.number for each in waiting):
            for number in sorted(each.number for each in (entry, *pending) if each.is_replay):
                if (CONSUMER, number) not in self.entries:
                    self._add_replayed(CONSUMER, number)

    def discarded(self, entry):
        is_busy = entry.is_leased and (entry.place == OUTBOX or entry.is_running)
        if entry.status in (OPEN, DEAD):
            self.seen[f"{entry.place}: discard {'refused' if is_busy else 'done'}"] += 1
            if not is_busy:
                # The replay of a success is done again, and its retention period counts from the replay.
                was_done = entry.is_replay or (entry.place, entry.number) in self.effects
                entry.take_away(DONE if was_done else DISCARDED)
                entry.is_old = was_done and self.entries[OUTBOX, entry.number].is_replay_old

    def replayed(self, entry):
        """Endpoints and discarded deliveries are left alone."""
        barred = {
            each.place for each in self.deliveries_of(entry.number) if each.status == DISCARDED
        } - {ENDPOINT}
        reaches_nobody = barred and barred == set(self.messages[entry.number].destinations)
        if entry.status != DONE or reaches_nobody:
            return
        if self.messages[entry.number].is_received:  # It needs no relay.
            self.seen["outbox: received event replayed"] += 1
            self._add(CONSUMER, entry.number, status=DONE)  # It may have been pruned.
            self.delivered_again(self.entries[CONSUMER, entry.number])
            return
        self.seen["outbox: replayed"] += 1
        entry.is_replay, entry.is_replay_old = True, False
        entry.let_go()
        entry.attempts, entry.is_first_try, entry.position = 0, False, next(self.positions)
        for each in self.deliveries_of(entry.number):
            if each.place == ENDPOINT or each.place in barred:
                continue
            if each.status == DEAD:
                self.requeued(each)
            elif each.status != OPEN:
                del self.entries[each.place, each.number]
        if CONSUMER in self.messages[entry.number].destinations:
            self._deliver_ahead(entry)

    def stopped(self, entry):
        """Return the outcome of ``stop()``. A running attempt may end, but no other may follow."""
        if entry.status == OPEN:
            entry.must_stop = True
            if entry.is_running and entry.is_leased:
                return "requested"
            entry.take_away(DISCARDED)
            entry.was_stopped = True
        if not entry.was_stopped:
            return "finished" if entry.status == DONE else "already_ended"
        if not entry.has_started:
            return "not_started"
        return "finished" if (entry.place, entry.number) in self.effects else "rolled_back"

    def pruned(self, remaining):
        """Only what has ended long ago, and is not needed any more, may be gone."""
        gone = [self.entries.pop(key) for key in sorted(self.entries.keys() - remaining)]
        for entry in gone:
            self.seen[f"{entry.place}: pruned"] += 1
            assert entry.status in (DONE, DISCARDED), f"{entry} was pruned while {entry.status}"
            assert entry.is_old, f"{entry} was pruned early"
            others, source = self.deliveries_of(entry.number), (OUTBOX, entry.number)
            if entry.place == OUTBOX:
                is_needed = any(each.status in (OPEN, DEAD) for each in others)
            else:
                is_needed = any(each.status == OPEN and not each.has_started for each in others)
                is_needed |= source in self.entries and self.entries[source].status in (OPEN, DEAD)
            assert not is_needed, f"{entry} was pruned, but is still needed"
        for entry in self.entries.values():
            # A reaction's delivery, which has no entry, may still need the others.
            others = [self.entries.get((OUTBOX, entry.number)), *self.deliveries_of(entry.number)]
            has_reaction = any(self.deaths[place, entry.number] for place in EXACTLY_ONCE)
            if entry.place != OUTBOX and not has_reaction:
                is_over = all(it.is_old and it.status in (DONE, DISCARDED) for it in others if it)
                assert not is_over, f"{entry} was not pruned"

    # What holds after each step.

    def compare(self, rows, effects, inbox, reactions, process=None):
        """Compare the tables with the entries. ``process`` is the one that has made the step."""
        assert rows.keys() == self.entries.keys(), (
            f"lost or unexpected: {rows.keys() ^ self.entries.keys()}"
        )
        pairs = [(self.entries[key], row) for key, row in rows.items()]
        self._learn_lost_turns(pairs, process)
        if process is not None:
            self._learn_choices(pairs, process)
            self._learn_holds(pairs)
        assert not reactions - self.deaths, f"{reactions} has more than {self.deaths}"
        for entry, row in pairs:
            expected = replace(
                row,
                status=entry.status,
                token=entry.token,
                is_leased=entry.is_leased,
                is_running=entry.is_running,
                has_started=entry.has_started,
                is_delayed=entry.is_delayed if entry.status == OPEN else row.is_delayed,
            )
            if entry.place != OUTBOX:
                expected.attempts = entry.attempts + entry.counted_at_start
            elif (
                not entry.was_interrupted
            ):  # Otherwise the column has an attempt that is not counted.
                expected.attempts = entry.attempts + (entry.token is not None)
            assert row == expected, f"{entry} is\n{row}, and not\n{expected}"
            entry.is_blocked = row.is_blocked
        for entry, _ in pairs:
            if entry.place != OUTBOX and entry.status == OPEN and not entry.is_blocked:
                rivals = [each for each in self._aggregate_of(entry) if each.status == OPEN]
                assert all(each.is_blocked for each in rivals), f"{entry} shares its turn"
            if entry.is_running and entry.is_leased:
                beside = [it for it in self._aggregate_of(entry) if it.is_running and it.is_leased]
                assert all(it.token == entry.token for it in beside), f"{entry} runs beside another"
            if entry.place == TASKS and entry.token:
                holders = [each.number for each in self._aggregate_of(entry) if each.token]
                assert not holders, f"{entry} shares its lock with {holders}"
        assert effects == self.effects, f"the effects are {effects}, and not {self.effects}"
        assert sorted(inbox) == sorted(effects), f"the inbox has {inbox} for the effects {effects}"

    def _learn_lost_turns(self, pairs, process):
        """Any process may unblock, which takes the turn of a delivery that has no right to it any more."""
        for entry, row in pairs:
            is_running = entry.is_leased and entry.is_running
            if entry.place == OUTBOX or entry.status != OPEN or is_running or not row.is_blocked:
                continue
            earlier = self.earlier_than(entry)
            was_passing = any(entry in each.lets_pass for each in earlier)
            if entry.token:
                has_failed = any(each.is_blocked and not each.token for each in earlier)
                may_lose = was_passing or (has_failed and entry.holder is not process)
                if may_lose and row.token != entry.token:
                    self._lose_turn(entry)
            elif was_passing and not entry.is_blocked:
                self._lose_turn(entry)

    def _learn_holds(self, pairs):
        """While a service is down, the workers choose which due deliveries to hold back, and until when."""
        for entry, row in pairs:
            is_down = entry.place in self.services and self.services[entry.place].is_down
            is_movable = entry.status == OPEN and not (entry.is_leased or row.is_blocked)
            if entry.is_delayed is None:  # It may have been locked when the outage ended.
                entry.is_delayed = row.is_delayed
            elif is_down and is_movable and (entry.waits_for_service or not entry.is_delayed):
                self.seen[f"{entry.place}: held back"] += row.is_delayed > entry.is_delayed
                entry.is_delayed = row.is_delayed
                entry.waits_for_service |= row.is_delayed

    def _learn_choices(self, pairs, process):
        changed = [(entry, row) for entry, row in pairs if row.token != entry.token]
        for entry, _ in changed:
            assert entry.holder is process or not entry.is_leased, f"{entry} lost its lease"
            if entry.holder is process and entry.place != OUTBOX:
                entry.let_go()
        for entry, row in pairs:
            if entry.must_stop and (entry.status, row.status) == (OPEN, DISCARDED):
                self.seen[f"{entry.place}: ended after a stop"] += 1
                entry.take_away(DISCARDED)
                entry.was_stopped = self.services[entry.place].may_probe = True
                self.quotas[entry.place].is_spent = True
        claimed = {entry: row.token for entry, row in changed if row.token}
        for entry, token in claimed.items():
            if service := self.services.get(entry.place):
                if service.is_down:
                    assert service.may_probe, f"{entry} was claimed although its service is down"
                    self.seen[f"{entry.place}: probed"] += 1
                    service.may_probe = False
                    if entry.waits_for_service and not entry.last_outage:
                        entry.is_delayed = False  # It may take the turn of one that has failed.
                self.known[token] = replace(service)
            assert not (why := self._obstacle(entry)), f"{entry} was claimed although it is {why}"
            for each in self.ahead_of(entry):
                assert token in (claimed.get(each), each.token), (
                    f"{entry} was claimed before {each.number}"
                )
        for entry, row in changed:
            if entry.token:
                assert row.token or entry.place != OUTBOX, f"{entry} was released by a stranger"
                self.seen[f"{entry.place}: taken over"] += 1
                entry.take_away()
            if row.token:
                assert not (why := self._limit(entry.place)), f"{entry} was claimed while {why}"
                self.quotas[entry.place].is_spent = True
                entry.token, entry.holder, entry.is_leased = row.token, process, True
                entry.was_claimed = True
        for entry, row in pairs:
            if entry.holder is process:
                entry.is_leased |= row.is_leased
                if row.is_running and not entry.is_running:
                    entry.is_running = True
                    is_alone = sum(each.token == entry.token for each, _ in pairs) == 1
                    is_counted = entry.place in EXACTLY_ONCE or (entry.place == BROKER and is_alone)
                    entry.counted_at_start = int(is_counted)
            if entry.place != OUTBOX:  # The mark of a start may go only if nothing was sent.
                if not entry.has_started:
                    entry.started_late = self.messages[entry.number].is_overdue
                entry.has_started = row.has_started or entry.is_running or entry.was_sent
