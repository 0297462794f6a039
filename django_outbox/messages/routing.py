"""Routes, which assign each topic to its publishers and define how strictly its order is kept."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import cached_property, lru_cache
from typing import Any

# Topic patterns work as in AMQP topic exchanges (AMQP 0-9-1, section 3.1.3.3).
#
# Words are separated by dots. ``*`` matches exactly one word, and ``#`` matches zero or more words.
# Routes, consumers, queue bindings and the relay's ``--topics`` all use these rules. This code
# depends neither on Django nor on a broker.

_WORD = r"[^.]+"
# CloudEvents 1.0 allows no control characters in strings; whitespace and wildcards would make a
# topic that no binding can name.
_TOPIC = re.compile(r"[^\s.*#\x00-\x1f\x7f-\x9f]+(\.[^\s.*#\x00-\x1f\x7f-\x9f]+)*")
_NO_WORD = re.compile(r"[\s.*#\x00-\x1f\x7f-\x9f]+")

#: The first word of the topics of Django task messages.
DJANGO_TASKS = "django-task"
#: The first word of the topics of Celery task messages. It is also the alias of their publisher.
CELERY_TASKS = "celery-task"
#: The first word of the topics of durable Celery tasks. It is also the alias of their publisher.
DURABLE_TASKS = "durable-task"
#: The names of the consumers that run Django tasks and durable Celery tasks. Their deliveries have a
#: queue and a priority.
TASK_CONSUMER = "django-tasks"
DURABLE_CONSUMER = "celery-tasks"
TASK_CONSUMERS = (TASK_CONSUMER, DURABLE_CONSUMER)
#: The first word of the topics of e-mail.
MAIL = "django-mail"
#: The first word of the topics of incoming webhooks.
INCOMING_WEBHOOKS = "incoming-webhook"
#: The first word of the events about webhook endpoints, which need no consumer.
ENDPOINT_EVENTS = "webhook-endpoint"
#: The topic prefixes of e-mail and incoming webhooks. Any part of their payload may be personal
#: data.
DOCUMENT_PREFIXES = (f"{MAIL}.", f"{INCOMING_WEBHOOKS}.")
#: The topic prefixes of the calls of Celery tasks. The field ``call`` of their payload has the arguments.
CALL_PREFIXES = (f"{CELERY_TASKS}.", f"{DURABLE_TASKS}.")
#: The prefixes of the topics that only a pattern with the same first word subscribes to.
_NOT_FOR_WILDCARDS = (*DOCUMENT_PREFIXES, f"{DURABLE_TASKS}.")
#: The header of a stored e-mail that holds the blind index tags of several recipients.
RECIPIENTS_HEADER = "outbox-recipients"
#: The header of a stored e-mail to an erased person.
ERASED_HEADER = "outbox-erased"


def form_problem(topic: str) -> str | None:
    """Return why the text is not a valid topic, or None if it is. Its length is not checked."""
    if _TOPIC.fullmatch(topic):
        return None
    return (
        "must be words separated by dots, without spaces and without the wildcards '*' and '#':"
        " for example 'invoice.issued'."
    )


def server_of(publisher: str) -> str:
    """Return what log lines call the server behind the publisher with this alias."""
    return "mail server" if publisher.startswith(f"{MAIL}.") else "broker"


def fitting_topic(*names: str) -> str:
    """Join the names with dots into a valid topic of at most 255 bytes.

    Whitespace, wildcards and control characters become dots, and a longer result is truncated.
    """
    words = _NO_WORD.split(".".join(names).encode("utf-8", "replace").decode())
    topic = ".".join(filter(None, words))
    return topic.encode()[:255].decode(errors="ignore").rstrip(".")


@lru_cache(maxsize=1024)
def pattern_regex(pattern: str) -> str:
    """Convert a topic pattern to an anchored regular expression for Python, PostgreSQL and MySQL.

    Raise ``ValueError`` if the pattern is empty, has an empty word, or has a wildcard inside a
    word.
    """
    words: list[str] = []
    for word in pattern.split("."):
        if word == "#" and words[-1:] == ["#"]:
            continue  # '#.#' is equivalent to '#'.
        words.append(word)
    for word in words:
        if not word or (len(word) > 1 and ("*" in word or "#" in word)):
            raise ValueError(
                f"{pattern!r} is not a topic pattern: words separated by dots, where a whole word"
                " may be '*' (one word) or '#' (any number of words)."
            )
    regex = ""
    for position, word in enumerate(words):
        if word == "#":
            regex += rf"({_WORD}(\.{_WORD})*)?" if position == 0 else rf"(\.{_WORD})*"
            continue
        if position == 1 and words[0] == "#":
            # If a leading '#' matches zero words, the dot after it must not be required.
            regex = rf"({_WORD}\.)*"
        elif position > 0:
            regex += r"\."
        regex += _WORD if word == "*" else re.escape(word)
    return f"^{regex}$"


@lru_cache(maxsize=4096)
def matches(pattern: str, topic: str) -> bool:
    """Return whether the topic matches the pattern."""
    return _compiled(pattern).match(topic) is not None


def task_for(tasks: Mapping[str, str], topic: str) -> str | None:
    """Return the name of the task that handles the topic, or None if there is none.

    ``tasks`` maps topic patterns to task names. The first matching pattern is used.
    """
    for pattern, task in tasks.items():
        if matches(pattern, topic):
            return task
    return None


@lru_cache(maxsize=4096)
def matches_any(patterns: tuple[str, ...], topic: str) -> bool:
    """Return whether the topic matches one of the patterns."""
    return any(matches(pattern, topic) for pattern in patterns)


@lru_cache(maxsize=16_384)  # The re module keeps only 512, and a project may have more consumers.
def _compiled(pattern: str) -> re.Pattern[str]:
    return re.compile(pattern_regex(pattern))


def subscribes(pattern: str, topic: str) -> bool:
    """Return whether a consumer or an endpoint with this pattern receives the topic.

    This differs from ``matches`` for e-mail, incoming webhooks and durable tasks. They are not the
    project's own events, so a pattern has to spell out the first word of their topics.
    """
    return matches(pattern, topic) and may_subscribe(pattern, topic)


def may_subscribe(pattern: str, topics: str) -> bool:
    """Return whether a subscription with this pattern is allowed to receive ``topics``.

    ``topics`` is a topic or a pattern. If it is for e-mail, incoming webhooks or durable tasks,
    ``pattern`` must start with the same first word, so ``#`` alone is not allowed. For all other
    topics, the result is True. This function does not check whether the pattern matches.
    """
    if not topics.startswith(_NOT_FOR_WILDCARDS):
        return True
    first_word = topics.partition(".")[0]
    return pattern.startswith(f"{first_word}.")


def overlap(pattern: str, other: str) -> bool:
    """Return whether any topic matches both patterns."""
    return _overlap(pattern.split("."), other.split("."))


def _overlap(words: Sequence[str], others: Sequence[str]) -> bool:
    if "#" in words[:1]:
        return _overlap(words[1:], others) or (bool(others) and _overlap(words, others[1:]))
    if "#" in others[:1]:
        return _overlap(others, words)
    if not words or not others:
        return not words and not others
    is_same = words[0] == others[0] or "*" in (words[0], others[0])
    return is_same and _overlap(words[1:], others[1:])


def intersection(pattern: str, other: str) -> list[str]:
    """Return patterns that together match exactly the topics that match both patterns."""
    shared = _shared(pattern.split("."), other.split("."))
    parts = [".".join(words) for words in shared if words]
    parts.sort(key=lambda part: (len(part), part))
    # Remove the redundant patterns, starting with the longest.
    for part in parts[::-1]:
        if covers([kept for kept in parts if kept != part], part):
            parts.remove(part)
    return parts


def _shared(words: Sequence[str], others: Sequence[str]) -> set[tuple[str, ...]]:
    if "#" in words[:1] and "#" in others[:1]:
        return {("#", *rest) for rest in _shared(words[1:], others) | _shared(words, others[1:])}
    if "#" in words[:1]:
        # The '#' matches either no more words, or also the next word of the other pattern.
        found = _shared(words[1:], others)
        if others:
            found |= {(others[0], *rest) for rest in _shared(words, others[1:])}
        return found
    if "#" in others[:1]:
        return _shared(others, words)
    if not words and not others:
        return {()}
    if not words or not others:
        return set()
    word = others[0] if words[0] == "*" else words[0]
    if others[0] not in (word, "*"):
        return set()
    return {(word, *rest) for rest in _shared(words[1:], others[1:])}


def covers(patterns: Collection[str], other: str) -> bool:
    """Return whether every topic that matches ``other`` also matches one of the ``patterns``."""
    # Read all topics of ``other`` word by word. A state has the unmatched rest of each pattern.
    whole_patterns = frozenset(tuple(pattern.split(".")) for pattern in patterns)
    states = {_Rests(whole_patterns, is_at_start=True)}
    for word in other.split("."):
        if word != "#":
            states = {state.after(word) for state in states}
            continue
        # '#' stands for any number of words, so read further words until no new state appears.
        while new_states := {state.after(word) for state in states} - states:
            states |= new_states
    return all(state.is_at_start or state.is_match for state in states)


@dataclass(frozen=True, slots=True)
class _Rests:
    """The words that are left of some patterns after the first words of a topic have matched."""

    rests: frozenset[tuple[str, ...]]
    is_at_start: bool = False

    @property
    def is_match(self) -> bool:
        """Return whether a topic that ends here matches one of the patterns."""
        return any(set(rest) <= {"#"} for rest in self.rests)

    def after(self, word: str) -> _Rests:
        """Read one more word. A wildcard stands for a word that no pattern contains."""
        found = set()
        for rest in self.rests:
            for position, expected in enumerate(rest):
                if expected == "#":
                    found.add(rest[position:])
                    continue
                if expected in (word, "*"):
                    found.add(rest[position + 1 :])
                break
        return _Rests(frozenset(found))


@dataclass(frozen=True, slots=True)
class TopicSelection:
    """A set of topics, defined by a list of ``(pattern, is_selected)`` rules.

    The first rule that matches a topic decides whether it is selected. If none matches, ``default``
    decides. The rules are plain data, so that they can also be translated to SQL.
    """

    rules: tuple[tuple[str, bool], ...] = ()
    default: bool = True

    def __contains__(self, topic: str) -> bool:
        for pattern, selected in self.rules:
            if matches(pattern, topic):
                return selected
        return self.default

    @property
    def is_everything(self) -> bool:
        """Return whether ``default`` is true and no rule excludes a topic.

        The patterns are not analysed, so the result is False for ``only(["#"])``.
        """
        return self.default and all(selected for _, selected in self.rules)

    @property
    def is_nothing(self) -> bool:
        """Return whether ``default`` is false and no rule selects a topic."""
        return not self.default and not any(selected for _, selected in self.rules)

    @classmethod
    def only(cls, patterns: Iterable[str]) -> TopicSelection:
        """Return a selection of the topics that match at least one of the patterns."""
        return cls(tuple((pattern, True) for pattern in patterns), default=False)


EVERY_TOPIC = TopicSelection()
NO_TOPIC = TopicSelection(default=False)


class Ordering(StrEnum):
    """How strictly the relay keeps the messages of one aggregate in order."""

    STRICT = "strict"
    """A message is sent only after the broker has confirmed the previous one of its aggregate."""
    RELAXED = "relaxed"
    """Messages are sent in order without waiting for confirmations. A failure can reorder them."""
    NONE = "none"
    """Messages never wait for each other."""


class OnDead(StrEnum):
    """Whether a dead message blocks the later messages of its aggregate."""

    PASS = "pass"  # noqa: S105 - This is not a password.
    BLOCK = "block"


class Kind(StrEnum):
    """The kind of an outbox row, which decides who publishes it. It is stored with the row."""

    EVENT = "event"
    """An event that a relay publishes through the publisher of its route."""
    CELERY_TASK = "celery_task"
    """A Celery task message, which a relay sends through the project's Celery app."""
    DURABLE_TASK = "durable_task"
    """A call of a durable Celery task, for which a relay creates a delivery."""
    DEBEZIUM = "debezium"
    """An event that Debezium reads from the database's change log. Relays ignore it."""
    MAIL = "mail"
    """An e-mail, which a relay sends through the project's real mail backend."""
    INCOMING_WEBHOOK = "incoming_webhook"
    """A webhook from another system, for which a relay creates deliveries to this project's consumers."""
    RECEIVED = "received"
    """An event from another service. It is stored with its deliveries, and relays ignore it."""


#: The kinds of rows that ``enqueue()`` writes.
EVENT_KINDS = (Kind.EVENT, Kind.DEBEZIUM)
#: The kinds of rows that hold a call of a Celery task.
CALL_KINDS = (Kind.CELERY_TASK, Kind.DURABLE_TASK)


@dataclass(frozen=True)
class Route:
    """One entry of ``OUTBOX["ROUTES"]``. A topic uses the first route whose pattern matches it."""

    pattern: str
    publisher: str = "default"
    ordering: Ordering = Ordering.STRICT
    on_dead: OnDead = OnDead.BLOCK
    kind: Kind = Kind.EVENT
    """The kind of outbox row, such as an event or a Celery task, that this route's topics have."""
    other_publishers: tuple[str, ...] = ()
    """The aliases of the route's further publishers, if it sends messages to more than one."""
    shared_target: str = ""
    """The ``target`` of several routes whose messages keep their order, although their publishers differ."""
    own_publisher: str = ""
    """The alias of the publisher for this project's consumers, if only queues of ``SEND_TO`` are left.

    It is added to the publishers while a consumer handles one of the topics. See deliveries/own_events.py.
    """

    @property
    def publishers(self) -> tuple[str, ...]:
        """Return the aliases of all publishers of this route."""
        return (self.publisher, *self.other_publishers)

    @property
    def blocks_when_dead(self) -> bool:
        """Return whether a dead message of this route blocks the later ones of its aggregate.

        Only events do. Tasks, mail and incoming webhooks have routes of their own kinds.
        """
        return self.on_dead is OnDead.BLOCK and self.kind in EVENT_KINDS

    @property
    def possible_publishers(self) -> tuple[str, ...]:
        """Return the aliases of the publishers, including the one for this project's consumers."""
        return (*self.publishers, self.own_publisher) if self.own_publisher else self.publishers

    @cached_property
    def stored_publishers(self) -> str:
        """Return the value of the column ``routed_to`` for an event with this route."""
        if self.kind is not Kind.EVENT:
            return ""
        return json.dumps(self.possible_publishers, separators=(",", ":"))

    @property
    def is_fanned_out(self) -> bool:
        """Return whether each publisher gets a delivery of a message, instead of the message itself."""
        return bool(self.other_publishers or self.shared_target)

    @cached_property
    def target(self) -> str:
        """Return the name under which the relay publishes the route's messages.

        This is the publisher's alias, or for several publishers a name such as ``broker + database``.
        """
        return self.shared_target or " + ".join(self.publishers)


@dataclass(frozen=True)
class Routes:
    """All configured routes, in the order in which they are matched."""

    routes: tuple[Route, ...]

    def route_for(self, topic: str) -> Route | None:
        """Return the first route that matches the topic, or None."""
        return self._found(topic)

    @cached_property
    def _found(self) -> Callable[[str], Route | None]:
        # Each instance has its own cache, because a shared cache would hash all routes on every
        # lookup.
        return lru_cache(maxsize=4096)(self._first_match)

    def _first_match(self, topic: str) -> Route | None:
        return next((route for route in self.routes if matches(route.pattern, topic)), None)

    @cached_property
    def kinds(self) -> tuple[str, ...]:
        """Return the kinds of rows that a relay with these routes claims."""
        kinds = {Kind.EVENT, *(route.kind for route in self.routes)} - {Kind.DEBEZIUM}
        return tuple(sorted(kind.value for kind in kinds))

    @cached_property
    def may_gain_consumers(self) -> bool:
        """Return whether a route would get another publisher if a consumer handled its topics."""
        return any(route.own_publisher for route in self.routes)

    @property
    def are_relayed(self) -> bool:
        """Return whether a relay is needed, which is the case unless Debezium publishes every route."""
        return any(route.kind is not Kind.DEBEZIUM for route in self.routes)

    @property
    def publishers(self) -> tuple[str, ...]:
        """Return the alias of every publisher that a route names."""
        return tuple(dict.fromkeys(alias for route in self.routes for alias in route.publishers))

    def of_kind(self, *kinds: Kind) -> Routes:
        """Return only the routes that have one of these kinds."""
        return Routes(tuple(route for route in self.routes if route.kind in kinds))

    def topics_by_ordering(self, ordering: Ordering) -> TopicSelection:
        """Return the topics whose route has this ordering."""
        return self._select([route.ordering is ordering for route in self.routes])

    def topics_blocked_by_dead(self) -> TopicSelection:
        """Return the topics whose dead messages block the later messages of their aggregate.

        Django tasks are never among them, because the aggregate of a task is its lock.
        """
        blocking = self._select(
            [it.blocks_when_dead and it.ordering is not Ordering.NONE for it in self.routes]
        )
        if blocking.is_nothing:
            return blocking
        rules = ((f"{DJANGO_TASKS}.#", False), *blocking.rules)
        if rules[-1] == ("#", True):  # This saves a regular expression for each dead row.
            return TopicSelection(rules[:-1], default=True)
        return TopicSelection(rules, default=False)

    def topics_of(self, publishers: Sequence[str]) -> TopicSelection:
        """Return the topics that are routed to one of these publishers."""
        wanted = set(publishers)
        return self._select([not wanted.isdisjoint(route.publishers) for route in self.routes])

    def topics_of_targets(self, targets: Collection[str]) -> TopicSelection:
        """Return the topics that are routed to one of these targets.

        A target is a publisher's alias, or a combined name such as ``broker + database``.
        """
        return self._select([route.target in targets for route in self.routes])

    def leads_to(self, topic: str, publisher: str) -> bool:
        """Return whether the topic's route has this publisher."""
        route = self.route_for(topic)
        return route is not None and publisher in route.possible_publishers

    def ordered_with(self, topics: TopicSelection) -> TopicSelection:
        """Return the ordered events' topics that are not selected, but share a publisher with selected ones."""
        if topics.is_everything:
            return NO_TOPIC
        parts: list[tuple[str, Route, bool]] = []
        seen = [f"{DJANGO_TASKS}.#"]  # The aggregate of a task is its lock.
        for route in self.routes:
            for pattern, is_selected in (*topics.rules, ("#", topics.default)):
                for part in intersection(route.pattern, pattern):
                    if not covers(seen, part):
                        seen.append(part)
                        parts.append((part, route, is_selected))

        def ordering_publishers(route: Route) -> set[str]:
            is_ordered = route.kind is Kind.EVENT and route.ordering is not Ordering.NONE
            return set(route.possible_publishers) if is_ordered else set()

        shared: set[str] = set()
        for _, route, is_selected in parts:
            if is_selected:
                shared |= ordering_publishers(route)
        rules = [(seen[0], False)]
        for part, route, is_selected in parts:
            rules.append((part, not is_selected and bool(shared & ordering_publishers(route))))
        found = TopicSelection(tuple(rules), default=False)
        return NO_TOPIC if found.is_nothing else found

    def publishers_of(self, topics: TopicSelection) -> set[str]:
        """Return the aliases of the publishers of the routes that ``matching(topics)`` returns."""
        return set(self.matching(topics).publishers)

    def matching(self, topics: TopicSelection) -> Routes:
        """Return the routes whose pattern can match one of the selected topics.

        The result may include routes that no selected topic uses, because the selection's
        exclusions and the precedence of earlier routes are ignored.
        """
        if topics.default:
            patterns = ["#"]
        else:
            patterns = [pattern for pattern, selected in topics.rules if selected]
        found = [
            route
            for route in self.routes
            if any(overlap(route.pattern, pattern) for pattern in patterns)
        ]
        return Routes(tuple(found))

    def _select(self, chosen: Sequence[bool]) -> TopicSelection:
        if not any(chosen):
            return TopicSelection(default=False)
        patterns = [route.pattern for route in self.routes]
        rules = tuple(zip(patterns, chosen, strict=True))
        return TopicSelection(rules, default=False)


def django_task_path(topic: str, payload: Any) -> str | None:
    """Return the import path of the Django task that a message calls, or None if it calls none."""
    if topic.startswith(f"{DJANGO_TASKS}.") and isinstance(payload, dict):
        return payload.get("task")
    return None


def niceness_of(call: Any) -> int:
    """Return the negated priority from the payload of a Django task, or 0 if it has no valid one.

    Among due tasks, the lowest value runs first.
    """
    priority = call.get("priority") if isinstance(call, dict) else None
    if isinstance(priority, int) and abs(priority) <= 100:
        return -priority
    return 0
