"""Normalisers, which decide which values a blind index treats as equal.

Each normaliser takes and returns text, and they are applied from left to right. Never change an
existing normaliser, because the stored tags would stop matching. Add a new version instead. A name
without a version always means version 1.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Callable, Iterable
from functools import lru_cache

Normaliser = Callable[[str], str]


def strip(value: str) -> str:
    """Remove leading and trailing whitespace."""
    return value.strip()


def nfc(value: str) -> str:
    """Combine separate accent characters with their base letters (Unicode NFC)."""
    return unicodedata.normalize("NFC", value)


def nfkc(value: str) -> str:
    """Combine accents, and simplify full-width, superscript and ligature forms (Unicode NFKC)."""
    return unicodedata.normalize("NFKC", value)


def casefold(value: str) -> str:
    """Fold case by Unicode's default rules, which suit every language but Turkish and Azeri."""
    return nfc(nfc(value).casefold())


def turkish_casefold(value: str) -> str:
    """Fold case by Turkish and Azeri rules: dotted I becomes i, and plain I becomes dotless i."""
    return nfc(nfc(value).replace("\u0130", "i").replace("I", "\u0131").casefold())


def digits(value: str) -> str:
    """Keep only the decimal digits, converting digits of any script to 0-9."""
    return "".join(
        str(unicodedata.decimal(character)) for character in value if character.isdecimal()
    )


def email(value: str) -> str:
    """Remove whitespace around an email address, and normalise its character width and case.

    The part before the @ is case-folded too, because mail servers ignore its case in practice.
    """
    return casefold(nfkc(value).strip())


_VERSIONS: dict[str, Normaliser] = {
    "casefold@1": casefold,
    "digits@1": digits,
    "email@1": email,
    "nfc@1": nfc,
    "nfkc@1": nfkc,
    "strip@1": strip,
    "turkish_casefold@1": turkish_casefold,
}
_FOLDING = frozenset({"casefold@1", "email@1", "turkish_casefold@1"})

#: The names of all normalisers, without their versions.
NAMES = tuple(sorted({name.partition("@")[0] for name in _VERSIONS}))


def pinned(name: str) -> str:
    """Return the normaliser's name with its version. For example, ``digits`` gives ``digits@1``."""
    return name if "@" in name else f"{name}@1"


@lru_cache(maxsize=256)
def unknown(names: tuple[str, ...]) -> tuple[str, ...]:
    """Return the names that are not known normalisers."""
    return tuple(name for name in names if pinned(name) not in _VERSIONS)


@lru_cache(maxsize=256)
def folds_case(names: tuple[str, ...]) -> bool:
    """Return whether one of these normalisers ignores case."""
    return any(pinned(name) in _FOLDING for name in names)


def normalise(value: str, names: Iterable[str]) -> str:
    """Apply the named normalisers in order, or raise ``LookupError`` for an unknown name."""
    __traceback_hide__ = True
    for rule in _rules(tuple(names)):
        value = rule(value)
    return value


@lru_cache(maxsize=256)
def _rules(names: tuple[str, ...]) -> tuple[Normaliser, ...]:
    for name in unknown(names):
        raise LookupError(
            f"{name!r} is not a known normaliser. The normalisers are: {', '.join(NAMES)}."
        )
    return tuple(_VERSIONS[pinned(name)] for name in names)
