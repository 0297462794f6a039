"""The header with which a sender numbers its messages. Its fields are in docs/reference/wire-format.md.

A *run* is what one process sends to one queue for one tenant. If the broker does not confirm a message, a
later one takes its number. So each number up to ``confirmed`` was in the queue before this message was sent.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Mapping
from math import log
from typing import Any, Final, NamedTuple

from django_outbox.context import fitted
from django_outbox.messages.amqp import OWN_PREFIX

COUNT_HEADER: Final = f"{OWN_PREFIX}count"
_FORMAT: Final = re.compile(r"([0-9a-f]{8})((?: \d{1,15}){5})((?: \d{1,15}:\d{1,11}){0,16})")


class Count(NamedTuple):
    """What a received message says about its run."""

    source: str
    is_redelivered: bool
    run: str
    ages: str
    number: int
    confirmed: int
    is_in_turn: int
    started: int
    sent: int

    def enqueued_since(self, number: int) -> int:
        """Return a time in seconds since 1970, before which no event from this number on was enqueued."""
        pairs = (pair.split(":") for pair in self.ages.split())
        return next((int(seconds) for last, seconds in pairs if int(last) >= number), 0)


def count_in(headers: Mapping[str, Any], *, is_redelivered: bool) -> Count | None:
    """Return the count of a received message, or None if it has no valid one."""
    match = _FORMAT.fullmatch(str(headers.get(COUNT_HEADER)))
    if match is None:
        return None
    run, numbers, ages = match.groups()
    source = fitted(str(headers.get("ce-source")))
    return Count(source, is_redelivered, run, ages, *map(int, numbers.split()))


class Run:
    """Gives out the numbers of one run. It does no I/O, and is not safe for threads."""

    def __init__(self) -> None:
        self._id = secrets.token_hex(4)
        self._started = 0
        self._highest = 0
        self._unconfirmed: dict[int, None] = {}
        """The keys are in ascending order."""
        self._free: set[int] = set()
        self._ages: list[tuple[int, int]] = []

    def take(self, enqueued: float, now: float) -> tuple[int, str]:
        """Return the number and the header of an event. The times are seconds since 1970."""
        if self._free:
            number = min(self._free)
            self._free.remove(number)
        else:
            self._highest += 1
            number = self._highest
            self._unconfirmed[number] = None
        self._started = self._started or int(enqueued * 1000)
        confirmed = next(iter(self._unconfirmed)) - 1
        is_in_turn = self._highest - confirmed == len(self._free) + 1
        sent = int(max(now, enqueued) * 1000)
        header = f"{self._id} {number} {confirmed} {is_in_turn:d} {self._started} {sent}"
        header += "".join(f" {last}:{seconds}" for last, seconds in self._ages)
        self._note_age(int(enqueued))
        return number, header

    def settle(self, number: int, *, is_confirmed: bool) -> None:
        """Record whether the broker has confirmed the message with this number."""
        if is_confirmed:
            del self._unconfirmed[number]
        else:
            self._free.add(number)

    def _note_age(self, enqueued: int) -> None:
        """Keep about one pair for the last minute, one for 8 minutes, one for an hour, and so on."""
        older = [pair for pair in self._ages if pair[1] < enqueued]
        by_scale: dict[int, tuple[int, int]] = {}
        for last, seconds in (*older, (self._highest, enqueued)):
            scale = int(log(1 + (enqueued - seconds) / 8, 8))
            _, earliest = by_scale.get(scale, (last, seconds))
            by_scale[scale] = (last, earliest)
        self._ages = list(by_scale.values())
