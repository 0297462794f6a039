"""Converters for the numbers among publishers' options, as ``conf.SettingsReader`` takes them."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any

from django_outbox.conf import Problem, WrongValue, flag, text
from django_outbox.conf import SettingsReader as OptionReader
from django_outbox.conf import WrongValue as WrongOption

__all__ = ["OptionReader", "Problem", "WrongOption", "flag", "seconds", "text"]


def seconds(value: Any) -> float:
    """An option that is a time: a timedelta or a number of seconds, above zero."""
    if isinstance(value, timedelta):
        value = value.total_seconds()
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        raise WrongValue("must be a timedelta or a number of seconds.")
    if not 0 < value <= 86_400:
        raise WrongValue("must be more than 0 seconds and at most a day.")
    return float(value)


def whole(least: int) -> Callable[[Any], int]:
    """Converts a whole number that is not below ``least``."""

    def convert(value: Any) -> int:
        if isinstance(value, bool) or not isinstance(value, int) or not least <= value <= 10_000:
            raise WrongValue(f"must be a whole number from {least} to 10,000.")
        return value

    return convert
