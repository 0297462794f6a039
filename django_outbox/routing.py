"""Routes: which publisher a topic goes to, and how strictly its order is kept."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import cached_property, lru_cache
from itertools import pairwise

# Topic patterns, with the meaning that AMQP topic exchanges give them.
#
# ``*`` stands for exactly one word, ``#`` for any number of words, none included; words are separated
# by dots (AMQP 0-9-1, 3.1.3.3). One meaning for routes, consumers, the relay's ``--topics`` and queue
# bindings. Pure: neither Django nor a broker.

_WORD = r"[^.]+"
# CloudEvents 1.0 allows no control characters in strings; whitespace and wildcards would make a
# topic that no binding can name.
_TOPIC = re.compile(r"[^\s.*#\x00-\x1f\x7f-\x9f]+(\.[^\s.*#\x00-\x1f\x7f-\x9f]+)*")
_NO_WORD = re.compile(r"[\s.*#\x00-\x1f\x7f-\x9f]+")

#: The first word of the topics that calls of Django's own tasks have.
DJANGO_TASKS = "django-task"
#: The same for calls of Celery's tasks, and the alias of their publisher.
CELERY_TASKS = "celery-task"


def form_problem(topic: str) -> str | None:
    """What is wrong with the text as a topic, if anything; its length is the wire's concern."""
    if _TOPIC.fullmatch(topic):
        return None
    return (
        "must be words separated by dots, without spaces and without the wildcards '*' and '#':"
        " for example 'invoice.issued'."
    )


def fitting_topic(*names: str) -> str:
    """The names as one topic, as far as a topic can hold them."""
    words = _NO_WORD.split(".".join(names).encode("utf-8", "replace").decode())
    topic = ".".join(filter(None, words))
    return topic.encode()[:255].decode(errors="ignore").rstrip(".")


@lru_cache(maxsize=1024)
def pattern_regex(pattern: str) -> str:
    """The pattern as an anchored regular expression that Python, PostgreSQL and MySQL read alike.

    Raises ``ValueError`` for an empty pattern, an empty word, or a wildcard inside a word.
    """
    words = [
        word
        for previous, word in pairwise(["", *pattern.split(".")])
        if not word == previous == "#"  # '#.#' says no more than '#'
    ]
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
        separator = "" if position == 0 else r"\."
        if position == 1 and words[0] == "#":
            # A leading '#' that stands for no word takes its dot with it.
            regex, separator = rf"({_WORD}\.)*", ""
        regex += separator + (_WORD if word == "*" else re.escape(word))
    return f"^{regex}$"


@lru_cache(maxsize=4096)
def matches(pattern: str, topic: str) -> bool:
    """Whether the topic falls under the pattern."""
    return re.match(pattern_regex(pattern), topic) is not None


def overlap(pattern: str, other: str) -> bool:
    """Whether some topic falls under both patterns."""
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


def covers(patterns: Collection[str], other: str) -> bool:
    """Whether each topic under ``other`` falls under one of the patterns, as far as six words tell."""
    for number in range(7):
        # A word that no pattern has stands for any.
        any_words = ".".join("~" * number)
        words = other.replace("*", "~").replace("#", any_words).split(".")
        topic = ".".join(filter(None, words))
        if topic and not any(matches(each, topic) for each in patterns):
            return False
    return True


@dataclass(frozen=True, slots=True)
class TopicSelection:
    """A set of topics: the first rule whose pattern matches decides, else ``default``.

    Plain data, so that a database can evaluate the same rules that Python does.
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
        """True when no topic is left out."""
        return self.default and all(selected for _, selected in self.rules)

    @property
    def is_nothing(self) -> bool:
        """True when no topic is selected."""
        return not self.default and not any(selected for _, selected in self.rules)

    @classmethod
    def only(cls, patterns: Iterable[str]) -> TopicSelection:
        """The topics that fall under at least one of the patterns."""
        return cls(tuple((pattern, True) for pattern in patterns), default=False)


EVERY_TOPIC = TopicSelection()
NO_TOPIC = TopicSelection(default=False)


class Ordering(StrEnum):
    """What holds between messages of one aggregate."""

    STRICT = "strict"
    """At most one of them is in flight; the next follows its confirm."""
    RELAXED = "relaxed"
    """Claimed in order and sent without waiting; order can break when one fails."""
    NONE = "none"
    """Nothing is held back."""


class OnDead(StrEnum):
    """What a dead message means to its successors in the aggregate."""

    PASS = "pass"  # noqa: S105 - a word of ours, no password
    BLOCK = "block"


class Kind(StrEnum):
    """Who takes a row of the outbox: decided where it is written, and stored with the row."""

    EVENT = "event"
    """A relay publishes it where its topic's route leads."""
    CELERY_TASK = "celery_task"
    """A relay that has the project's Celery app sends it as Celery would have."""
    DEBEZIUM = "debezium"
    """An event as well. Debezium reads it off the database's log; no relay has anything to do with it."""


#: What ``enqueue`` writes.
EVENT_KINDS = (Kind.EVENT, Kind.DEBEZIUM)


@dataclass(frozen=True, slots=True)
class Route:
    """One line of ``OUTBOX["ROUTES"]``. The first route whose pattern matches is taken."""

    pattern: str
    publisher: str = "default"
    ordering: Ordering = Ordering.STRICT
    on_dead: OnDead = OnDead.PASS
    kind: Kind = Kind.EVENT
    """The kind of all rows whose topic matches."""


@dataclass(frozen=True)
class Routes:
    """All routes in order."""

    routes: tuple[Route, ...]

    def route_for(self, topic: str) -> Route | None:
        """The first route that matches, or None."""
        return self._found(topic)

    @cached_property
    def _found(self) -> Callable[[str], Route | None]:
        # In a cache for all routes together, each look would hash every one of them.
        return lru_cache(maxsize=4096)(self._first_match)

    def _first_match(self, topic: str) -> Route | None:
        return next((route for route in self.routes if matches(route.pattern, topic)), None)

    @cached_property
    def kinds(self) -> tuple[str, ...]:
        """The kinds of rows that a relay with these routes takes. It leaves every other kind alone."""
        kinds = {Kind.EVENT, *(route.kind for route in self.routes)} - {Kind.DEBEZIUM}
        return tuple(sorted(kind.value for kind in kinds))

    @property
    def are_relayed(self) -> bool:
        """Whether a relay has anything to do: Debezium may publish every topic."""
        return any(route.kind is not Kind.DEBEZIUM for route in self.routes)

    def of_kind(self, *kinds: Kind) -> Routes:
        """Those of these kinds of rows."""
        return Routes(tuple(route for route in self.routes if route.kind in kinds))

    def topics_by_ordering(self, ordering: Ordering) -> TopicSelection:
        """The topics that are routed with this ordering."""
        return self._select([route.ordering is ordering for route in self.routes])

    def topics_blocked_by_dead(self) -> TopicSelection:
        """The topics whose dead messages hold back their successors."""
        return self._select([route.on_dead is OnDead.BLOCK for route in self.routes])

    def topics_of(self, publishers: Sequence[str]) -> TopicSelection:
        """The topics that go to one of these publishers."""
        return self._select([route.publisher in publishers for route in self.routes])

    def publishers_of(self, topics: TopicSelection) -> set[str]:
        """The publishers to which topics of the selection may go."""
        patterns = ["#"] if topics.default else [each for each, chosen in topics.rules if chosen]
        return {
            route.publisher
            for route in self.routes
            if any(overlap(route.pattern, each) for each in patterns)
        }

    def _select(self, chosen: Sequence[bool]) -> TopicSelection:
        if not any(chosen):
            return TopicSelection(default=False)
        rules = tuple((r.pattern, c) for r, c in zip(self.routes, chosen, strict=True))
        return TopicSelection(rules, default=False)
