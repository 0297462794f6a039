"""Decide whether a value among a call's arguments is the one that somebody has typed or pasted."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import datetime
from decimal import Decimal
from typing import Final

from django.core.exceptions import ValidationError
from django.forms import DateField

from django_outbox.encryption.spelling import fold, fold_to_digraphs
from django_outbox.foundation.logs.times import local
from django_outbox.operations.messages.pasted import ids_in, unwrapped

#: Digits with a leading zero are a code, so ``007`` is not 7.
NUMBER: Final = re.compile(r"-?(?:0|[1-9]\d*)(?:\.\d+)?(?:e[+-]\d{1,3})?")
_THOUSANDS: Final = re.compile(r"-?[1-9]\d{0,2}(?:[.,' _]\d{3})+")
_DAY: Final = re.compile(r"\d{4}-\d\d-\d\d")
_TIMESTAMP: Final = re.compile(r"\d{4}-\d\d-\d\d[t ]\d\d:\d\d[\d:.]*(?:z|[+-]\d\d:?\d\d)?")
#: What may stand between the digits of a phone number. A dot would make 12345.67 the same as 1234567.
_GAP: Final = r"(?:\s?\(0\))?[\s()/-]{0,3}"
_PHONE: Final = re.compile(rf"(?P<prefix>\+|00(?=[1-9]))?(?P<digits>\d(?:{_GAP}\d){{6,18}})")
#: The most matching values that are shown for one call.
_VALUES: Final = 3
#: A longer text is only searched for as a phrase.
_MOST_WORDS: Final = 6
#: The number of characters of a long value that are shown, besides those of the term.
_CONTEXT: Final = 120


class Term:
    """A whole word, phrase, number, phone number, day or id to search for, however it is spelt."""

    def __init__(self, typed: str) -> None:
        __traceback_hide__ = True
        core = unwrapped(typed)
        self._length, self._numbers = len(core), set(_numbers(fold(core)))
        words = {*_spellings(core), *_days(fold(core)), *map(fold, ids_in(typed))}
        patterns = [*(_whole(it) for it in words if it.strip()), *_phone_patterns(fold(core))]
        self._pattern = re.compile("|".join(patterns) or "(?!)")
        parts = core.split() if any(map(str.isalpha, core)) else []
        self._words = [*map(Term, parts)] if 1 < len(parts) <= _MOST_WORDS else []

    def found_in(self, values: Iterable[str]) -> list[str]:
        """Return excerpts of the values that match, the closest first.

        If none does, the term's words may be in any order and in several values, but all must be there.
        """
        __traceback_hide__ = True
        distinct = sorted(dict.fromkeys(values), key=len)
        if found := list(filter(self.matches, distinct)):
            return [*map(self.excerpt, found[:_VALUES])]
        for word in self._words:
            if not (own := word.found_in(distinct)):
                return []
            found.append(own[0])
        return list(dict.fromkeys(found))

    def matches(self, value: str) -> bool:
        """Return whether the value is the term, or contains it as a whole word."""
        __traceback_hide__ = True
        if self._numbers and NUMBER.fullmatch(value) and Decimal(value) in self._numbers:
            return True
        return any(map(self._pattern.search, _spellings(value)))

    def excerpt(self, value: str) -> str:
        """Return a matching value, or the part around the match if it is long."""
        __traceback_hide__ = True
        width = self._length + _CONTEXT
        starts = range(0, len(value), _CONTEXT // 2)
        parts = (_words_at(value, each, each + width) for each in starts)
        return next(filter(self.matches, parts), _words_at(value, 0, width))


def _words_at(text: str, start: int, end: int) -> str:
    """Return a part of the text with an ellipsis at each cut, which avoids the middle of a word."""
    __traceback_hide__ = True
    start = max(text.rfind(" ", max(start - _CONTEXT, 0), start) + 1 or start - _CONTEXT, 0)
    end = text.find(" ", end, end + _CONTEXT) + 1 or end + _CONTEXT
    return "… " * (start > 0) + text[start:end] + "…" * (end < len(text))


def _whole(word: str) -> str:
    """Return a pattern that finds the word, but not a longer one."""
    __traceback_hide__ = True
    before, after = r"(?<![^\W_])" * word[0].isalnum(), r"(?![^\W_])" * word[-1].isalnum()
    if _DAY.fullmatch(word):  # A "T" and the time may follow.
        after = r"(?!\d)"
    return before + r"\s+".join(map(re.escape, word.split())) + after


def _phone_patterns(text: str) -> Iterator[str]:
    """Yield a pattern that finds a phone number however its digits are grouped."""
    __traceback_hide__ = True
    if not _DAY.match(text) and (phone := _PHONE.fullmatch(text.replace("(0)", ""))):
        prefix = {None: "", "+": "(?:00)?", "00": r"(?:\+|00)"}[phone["prefix"]]
        digits = _GAP.join(filter(str.isdigit, phone["digits"]))
        yield rf"(?<![^\W_]){prefix}{digits}(?![^\W_])"


def _spellings(text: str) -> Iterator[str]:
    """Yield the folded text. A timestamp is also yielded with a space, and in the current time zone."""
    __traceback_hide__ = True
    yield (folded := fold(text).strip())
    if not text.isascii():
        yield fold_to_digraphs(text).strip()
    if _TIMESTAMP.fullmatch(folded):
        yield folded.replace("t", " ")
        with suppress(ValueError, OverflowError):
            yield f"{local(datetime.fromisoformat(folded.upper())):%Y-%m-%d %H:%M:%S}"


def _days(text: str) -> Iterator[str]:
    """Yield the ISO form of a day that is written with dots, or in a format of the current language."""
    __traceback_hide__ = True
    for field in (DateField(), DateField(input_formats=["%d.%m.%Y", "%Y/%m/%d"])):
        with suppress(ValidationError):
            yield str(field.clean(text))


def _numbers(text: str) -> Iterator[Decimal]:
    """Yield the number that the text is with a decimal point, and the one with a decimal comma."""
    __traceback_hide__ = True
    text = text.strip(" $€£¥").removeprefix("+")
    for separator in ".,":
        whole, _, fraction = text.partition(separator)
        if _THOUSANDS.fullmatch(whole):
            whole = re.sub(r"[^\d-]", "", whole)
        number = f"{whole or 0}.{fraction}" if fraction else whole
        if NUMBER.fullmatch(number):
            yield Decimal(number)
