"""Sets of numbers, and the header that numbers an event. Its fields are in docs/reference/wire-format.md."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from django_outbox.context import fitted
from django_outbox.messages.amqp import OWN_PREFIX

#: A set of numbers, as ascending pairs of a first and a last number.
type Ranges = Sequence[Sequence[int]]

COUNT_HEADER: Final = f"{OWN_PREFIX}count"
#: The most ranges in a header.
HEADER_RANGES: Final = 16
_RANGES: Final = r"\d{1,15}(?:-\d{1,15})?(?:,\d{1,15}(?:-\d{1,15})?){0,199}"
_HEADER: Final = re.compile(rf"(\d{{1,15}}) ([0-9a-f]{{12}}(?: \d{{1,15}}){{3}}(?: {_RANGES})?)")
NAMED_NUMBERS: Final = re.compile(rf"([0-9a-f]{{12}}):({_RANGES})")


class Count(NamedTuple):
    """Events that were numbered together. The times are milliseconds since 1970, by the sender's clock."""

    source: str
    series: str
    started: int
    numbered: int
    highest: int
    """The highest number that the series had given out before."""
    confirmed: Ranges
    """Numbers that the broker had confirmed before."""
    numbers: Ranges


def counts_in(all_headers: Iterable[Mapping[str, Any]]) -> list[Count]:
    """Return what the valid headers among those of received messages say."""
    groups = defaultdict[tuple[str, str], list[tuple[int, int]]](list)
    for headers in all_headers:
        if match := _HEADER.fullmatch(str(headers.get(COUNT_HEADER))):
            groups[str(headers.get("ce-source")), match[2]].append((int(match[1]), int(match[1])))
    counts = []
    for (source, text), numbers in groups.items():
        series, *fields = text.split()
        started, numbered, highest = map(int, fields[:3])
        confirmed = read_ranges("".join(fields[3:]))
        counts.append(
            Count(fitted(source), series, started, numbered, highest, confirmed, union(numbers))
        )
    return counts


def union(*sets: Iterable[Sequence[int]]) -> list[list[int]]:
    """Return the numbers that are in any of the sets, whose ranges may be empty or in any order."""
    joined: list[list[int]] = []
    for first, last in sorted((first, last) for each in sets for first, last in each):
        if joined and first <= joined[-1][1] + 1:
            joined[-1][1] = max(joined[-1][1], last)
        elif first <= last:
            joined.append([first, last])
    return joined


def without(numbers: Ranges, removed: Ranges) -> list[list[int]]:
    """Return the numbers that are not in ``removed``."""
    rest = []
    for first, last in numbers:
        start = first
        for low, high in removed:
            if low <= last and high >= start:
                rest.append((start, low - 1))
                start = high + 1
        rest.append((start, last))
    return union(rest)


def ranges_text(numbers: Ranges) -> str:
    """Return a text such as ``3,7-9``."""
    return ",".join(f"{first}" if first == last else f"{first}-{last}" for first, last in numbers)


def read_ranges(text: str) -> list[list[int]]:
    """Return the numbers in a text such as ``3,7-9``."""
    pairs = re.findall(r"(\d+)-?(\d*)", text)
    return union((int(first), int(last or first)) for first, last in pairs)
