"""Normalisers, which decide which values a blind index treats as equal.

Each normaliser takes and returns text, and they are applied from left to right. Never change an
existing normaliser, because the stored tags would stop matching. Add a new version instead. A name
without a version means the newest one, and migrations record the version.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable, Iterable
from functools import lru_cache

Normaliser = Callable[[str], str]

_OTHER_WIDTH = re.compile("[\uff01-\uffee]+")
_DOTTED_OR_DOTLESS_I = re.compile("[i\u0131]\u0307*")
#: Any text without the signs for ohm, kelvin and angstrom, which NFC would turn into letters.
_WITHOUT_UNIT_SIGNS = re.compile("[^\u2126\u212a\u212b]+")
#: Whitespace, punctuation, hyphens and invisible characters that group the characters of a number.
_SEPARATORS = re.compile(
    r"[\s.,:/_()\-\xad\xb7\u200b-\u2015\u202a-\u202e\u2060\u2066-\u2069\u2212\ufeff]+"
)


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
    """Fold case, and treat the dotted and the dotless i as one letter, so that any language matches."""
    if value.isascii():
        return value.lower()
    return nfc(_DOTTED_OR_DOTLESS_I.sub("i", casefold_1(value)))


def casefold_1(value: str) -> str:
    """Fold case by Unicode's default rules, which suit every language but Turkish and Azeri."""
    return nfc(nfc(value).casefold())


def case_sensitive(value: str) -> str:
    """Change nothing. An index names this normaliser to say that case is meant to matter."""
    return value


def turkish_casefold(value: str) -> str:
    """Fold case by Turkish and Azeri rules: dotted I becomes i, and plain I becomes dotless i."""
    return nfc(nfc(value).replace("\u0130", "i").replace("I", "\u0131").casefold())


def digits(value: str) -> str:
    """Keep only the decimal digits, converting digits of any script to 0-9."""
    return "".join(
        str(unicodedata.decimal(character)) for character in value if character.isdecimal()
    )


def identifier(value: str) -> str:
    """Remove separators and fold case, converting digits of any script to 0-9."""
    kept = casefold(_SEPARATORS.sub("", _in_normal_width(value)))
    return kept if kept.isascii() else "".join(map(_in_ascii_if_digit, kept))


def email(value: str) -> str:
    """Remove whitespace around an email address, and normalise its character width and case.

    The part before the @ is put in lowercase too, because mail servers ignore its case in practice.
    No letter becomes another one, as the sharp s does in ``casefold()``, because that would be
    somebody else's address.
    """
    if value.isascii():
        return value.strip().lower()
    lowercase = "".join(map(_lowercase, _composed(_in_normal_width(value).strip())))
    return _composed(lowercase)


def email_1(value: str) -> str:
    """Remove whitespace around an email address, and apply ``nfkc()`` and ``casefold_1()``."""
    return casefold_1(nfkc(value).strip())


def _in_normal_width(value: str) -> str:
    return _OTHER_WIDTH.sub(lambda found: nfkc(found[0]), value)


def _composed(value: str) -> str:
    return _WITHOUT_UNIT_SIGNS.sub(lambda found: nfc(found[0]), value)


def _lowercase(character: str) -> str:
    lower = character.lower()
    return lower if lower.upper() == character else character


def _in_ascii_if_digit(character: str) -> str:
    return digits(character) or character


def has_letters(value: str) -> bool:
    """Return whether the value contains a letter of any script."""
    __traceback_hide__ = True
    return any(map(_is_letter, value))


def _is_letter(character: str) -> bool:
    # Japanese keyboards type a modifier letter, the long vowel mark, instead of a hyphen.
    return character.isalpha() and unicodedata.category(character) != "Lm"


_VERSIONS: dict[str, Normaliser] = {
    "case_sensitive@1": case_sensitive,
    "casefold@1": casefold_1,
    "casefold@2": casefold,
    "digits@1": digits,
    "email@1": email_1,
    "email@2": email,
    "identifier@1": identifier,
    "nfc@1": nfc,
    "nfkc@1": nfkc,
    "strip@1": strip,
    "turkish_casefold@1": turkish_casefold,
}
_NEWEST = {name.partition("@")[0]: name for name in _VERSIONS}
_FOLDING = frozenset({"casefold", "email", "identifier", "turkish_casefold"})

#: The names of all normalisers, without their versions.
NAMES = tuple(sorted(_NEWEST))


def pinned(name: str) -> str:
    """Return the normaliser's name with its version. For example, ``email`` gives ``email@2``."""
    return name if "@" in name else _NEWEST.get(name, f"{name}@1")


def first_versions(names: Iterable[str]) -> tuple[str, ...]:
    """Return the names of version 1 of these normalisers."""
    return tuple(f"{name.partition('@')[0]}@1" for name in names)


@lru_cache(maxsize=256)
def unknown(names: tuple[str, ...]) -> tuple[str, ...]:
    """Return the names that are not known normalisers."""
    return tuple(name for name in names if pinned(name) not in _VERSIONS)


@lru_cache(maxsize=256)
def folds_case(names: tuple[str, ...]) -> bool:
    """Return whether one of these normalisers ignores case."""
    return not _FOLDING.isdisjoint(_without_versions(names))


def decides_case(names: tuple[str, ...]) -> bool:
    """Return whether one of these normalisers says if case matters."""
    return folds_case(names) or drops_letters(names) or "case_sensitive" in _without_versions(names)


@lru_cache(maxsize=256)
def drops_letters(names: tuple[str, ...]) -> bool:
    """Return whether one of these normalisers removes letters."""
    return "digits" in _without_versions(names)


@lru_cache(maxsize=256)
def drops_characters(names: tuple[str, ...]) -> bool:
    """Return whether one of these normalisers removes more than the whitespace around a value."""
    return drops_letters(names) or "identifier" in _without_versions(names)


def _without_versions(names: tuple[str, ...]) -> set[str]:
    return {name.partition("@")[0] for name in names}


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
