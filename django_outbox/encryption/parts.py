"""The parts of a value that a named blind index can cover, such as its last four characters.

Never change what a built-in part returns, because the stored tags would stop matching.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from pkgutil import resolve_name

from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.encryption.normalisers import Normaliser, casefold_1, email

_END = re.compile(r"(first|last):([1-9][0-9]{0,2})")
_FUNCTION = re.compile(r"(\w+(?:\.\w+)+)@[1-9][0-9]*")


class PartFailed(EncryptionError, ValueError):
    """The project's function for the part of a blind index has failed. Nothing was written."""


@dataclass(frozen=True, slots=True)
class Part:
    """The parsed ``part`` option of a ``BlindIndexField``."""

    #: One of ``whole``, ``first``, ``last``, ``domain``, ``year`` and ``function``.
    kind: str
    length: int = 0
    #: The dotted path of the project's function.
    path: str = ""
    #: How the part ``domain`` ignores case.
    fold: Normaliser = casefold_1

    @classmethod
    def parse(cls, option: object, normalisers: tuple[str, ...] = ()) -> Part:
        """Return the part that the option names, or raise ``ValueError``. None is the whole value."""
        if option is None:
            return cls("whole")
        if isinstance(option, str):
            if option == "domain" and "email@2" in normalisers:
                return cls(option, fold=email)
            if option in ("domain", "year"):
                return cls(option)
            if match := _END.fullmatch(option):
                return cls(match[1], length=int(match[2]))
            if match := _FUNCTION.fullmatch(option):
                return cls("function", path=match[1])
        raise ValueError(
            f'part={option!r} is not valid. Use "last:4", "first:3", "domain", "year", or the path'
            ' and version of your own function, such as "crm.parts.area_code@1".'
        )

    def function(self) -> Callable[[str], object]:
        """Import the project's function, or raise ``ImportError``."""
        try:
            found: Callable[[str], object] | None = resolve_name(self.path)
        except AttributeError:
            found = None
        if not callable(found):
            raise ImportError(f"{self.path} is not a function.")
        return found

    def of(self, text: str) -> str:
        """Return this part of a normalised value, or an empty string if the value has none."""
        __traceback_hide__ = True
        match self.kind:
            case "first":
                return text[: self.length]
            case "last":
                return text[-self.length :]
            case "domain":
                return self.fold(text.rpartition("@")[2]).strip() if "@" in text else ""
            case "year":
                return text[:4]
            case "function":
                return self._computed(text)
        return text

    def _computed(self, text: str) -> str:
        __traceback_hide__ = True
        function = self.function()
        try:
            part = function(text)
        except Exception as error:  # Its message and its frames may show the value.
            problem = f"raised {type(error).__name__}"
        else:
            if part is None or isinstance(part, str):
                return part or ""
            problem = f"returned {type(part).__name__}"
        raise PartFailed(
            f"{self.path}, the part of a blind index, {problem}. It must return text or None for"
            " every value, including an empty one."
        )

    def searched(self, term: object) -> str:
        """Return the value of a lookup as text, or raise ``ValueError`` if it cannot be this part."""
        __traceback_hide__ = True
        if self.kind == "year":
            year = str(term).strip()
            if not (year.isascii() and year.isdecimal() and len(year) <= 4):
                raise ValueError("expected a year, such as 1990.")
            return year.zfill(4)
        if not isinstance(term, str):
            raise ValueError(f"expected text, got {type(term).__name__}.")
        return self.fold(term).strip().removeprefix("@") if self.kind == "domain" else term
