"""Decide which spellings a search by decrypting treats as the same word.

Nothing that is computed here is stored, so these rules may change. Blind indexes use
``normalisers.py``, whose rules may not.
"""

from __future__ import annotations

import re
import unicodedata
from itertools import pairwise

#: Joins the values of one row. No word contains it, so no match spans two values.
BETWEEN_VALUES = "\0"

# Characters.

#: Control characters but whitespace, the Braille blank, and Unicode's default ignorable code points.
_INVISIBLE = re.compile(
    "[\x01-\x08\x0e-\x1b\x7f-\x84\x86-\x9f\xad\u034f\u061c\u115f\u1160\u17b4\u17b5\u180b-\u180f"
    "\u200b-\u200f\u202a-\u202e\u2060-\u206f\u2800\u3164\ufe00-\ufe0f\ufeff\uffa0\ufff0-\ufffc"
    "\U000e0000-\U000e0fff]"
)
#: The accents of Latin, Greek and Cyrillic letters, the optional vowels of Hebrew and Arabic, the
#: Arabic tatweel and the Devanagari nukta. Other combining marks distinguish letters.
_ACCENTS = re.compile(
    "[\u0300-\u036f\u0591-\u05bd\u05bf\u05c1\u05c2\u05c7\u0640\u064b-\u065f\u0670\u093c]"
)
_QUOTES = '"\u201c\u201d\u201e\u201f\xab\xbb\uff02\u300c\u300d'
_COMMAS = ",\u060c\u066c\u3001\uff0c\uff64"
#: Each plain spelling, and the variants of it that Unicode's decomposition does not cover.
_VARIANTS = {
    "'": "`\xb4\u02b9\u02bb\u02bc\u02bd\u02be\u02bf\u05f3\u2018\u2019\u201a\u201b\u2032\ua78c",
    '"': _QUOTES + "\u05f4",
    ",": _COMMAS,
    "-": "\u2212\u2043\xb7\u30fb",  # minus, hyphen bullet and middle dots
    ".": "\u3002\u066b",
    "/": "\u2044\u2215",
    "ae": "æ",
    "d": "ð",
    "e": "əǝɛ",
    "i": "\N{LATIN SMALL LETTER DOTLESS I}\u0456",  # Ukrainians type a Latin i on Russian keyboards.
    "n": "ŋ",
    "o": "ɔ",
    "oe": "œ",
    "th": "þ",
    "\N{CYRILLIC SMALL LETTER GHE}": "\u0491",
    "\N{ARABIC LETTER ALEF}": "\u0671",
    "\N{ARABIC LETTER HEH}": "\u0629\u06be\u06c1\u06c3\u06d5",
    "\N{ARABIC LETTER KAF}": "\u06a9\u06aa",
    "\N{ARABIC LETTER YEH}": "\u0649\u06cc\u06d2",
    "\N{COMBINING KATAKANA-HIRAGANA VOICED SOUND MARK}": "\u309b",
    "\N{COMBINING KATAKANA-HIRAGANA SEMI-VOICED SOUND MARK}": "\u309c",
}
_PLAIN = {variant: plain for plain, variants in _VARIANTS.items() for variant in variants}
#: Removing this from a letter's Unicode name leaves the name of the plain letter.
_LETTER_FORM = re.compile(
    r"(?<=^LATIN SMALL LETTER \w) WITH .*|(?<=^HEBREW LETTER) FINAL|(?<=^HIRAGANA LETTER) SMALL"
)
#: Letters that people write as two if their keyboard lacks them.
_DIGRAPHS = {"ä": "ae", "ö": "oe", "ü": "ue", "ø": "oe", "å": "aa", "đ": "dj"}
_HAS_DIGRAPH = re.compile(f"[{''.join(_DIGRAPHS)}]")


def _plain(character: str) -> str:
    """Return the plain spelling of a decomposed lowercase character."""
    if character in _PLAIN:
        return _PLAIN[character]
    if character.isdecimal():
        return str(int(character))
    if unicodedata.category(character) == "Pd":
        return "-"
    name = unicodedata.name(character, "").replace("KATAKANA LETTER", "HIRAGANA LETTER")
    try:
        return unicodedata.lookup(_LETTER_FORM.sub("", name))
    except KeyError:
        return character


class _Folding(dict[int, str]):
    """A table for ``str.translate()`` that computes each entry when it is first needed."""

    def __missing__(self, code: int) -> str:
        # Variants come first, because some decompose into a space and an accent.
        text = unicodedata.normalize("NFKD", _PLAIN.get(chr(code), chr(code)))
        text = _ACCENTS.sub("", _INVISIBLE.sub("", text))
        folded = "".join(map(_plain, text.casefold()))
        if code <= 0xFFFF:  # This limits the table's size, whatever people type.
            self[code] = folded
        return folded


_FOLDING = _Folding()


def fold(text: str) -> str:
    """Return the text in lowercase, without accents, invisible characters and variant forms."""
    __traceback_hide__ = True
    if text.isascii() and text.isprintable() and "`" not in text:
        return text.lower()
    # Compose again, or a Korean or Japanese syllable would match the beginning of another one.
    return unicodedata.normalize("NFC", text.translate(_FOLDING))


def fold_to_digraphs(text: str) -> str:
    """Return the folded text with letters such as ``ö`` written as two."""
    __traceback_hide__ = True
    text = unicodedata.normalize("NFC", text).lower()
    return fold(_HAS_DIGRAPH.sub(lambda found: _DIGRAPHS[found[0]], text))


# Words.

_WORD = re.compile(
    rf"{_INVISIBLE.pattern}*[{_QUOTES}]([^{_QUOTES}\0]*)[{_QUOTES}]|([^\s{_COMMAS}\0]+)"
)
#: Punctuation that is copied together with a word.
_OPENING = "\"'(<[+#"
_CLOSING = "\"')>].:;!?-"
#: The beginning of a copied link to an address or a phone number.
_LINK = re.compile("^<?(?:mailto|tel):")
#: Japanese keyboards type the long vowel mark instead of a hyphen.
_NUMBER_SEPARATORS = " \t-./()'_\u30fc"
_NUMBER_GAP = f"(?:,|[{re.escape(_NUMBER_SEPARATORS)}]*+)"
_NAME_GAP = r"(?:(?<=\b\w)\.)?[\s'-]*+"
#: A full stop separates only initials, so that "ann.lee" stays a part of an address.
_NAME_SEPARATORS = re.compile(r"(?:[\s'-]|(?<=\b\w)\.(?!\w\w))+")
#: A longer word is only compared literally, because compiling its pattern would be slow.
_LONGEST_PATTERN = 200


def visible(text: str) -> str:
    """Return the text without any invisible characters."""
    __traceback_hide__ = True
    return _INVISIBLE.sub("", text)


def trim(text: str) -> str:
    """Return the text without invisible characters at its ends."""
    __traceback_hide__ = True
    return text.strip("".join(set(_INVISIBLE.findall(text))))


def words_of(text: str) -> list[str]:
    """Return the different words and quoted phrases of a search text.

    A separator between words, such as the slash in ``030 / 1234``, is not a word.
    """
    __traceback_hide__ = True
    found = dict.fromkeys(trim(phrase or word) for phrase, word in _WORD.findall(text))
    words = [each for each in found if fold(each).strip()]
    return [each for each in words if fold(each).strip(_NUMBER_SEPARATORS + "+")] or words


class Word:
    """A word or phrase that somebody searches for."""

    def __init__(self, typed: str) -> None:
        __traceback_hide__ = True
        self.typed = typed
        self.folded = fold(typed)
        self._with_digraphs = fold_to_digraphs(typed)
        spellings = {self.folded, self._with_digraphs}
        self._search = re.compile("|".join(map(_pattern, spellings))).search
        self._has_digraph = any(each in self.folded for each in _DIGRAPHS.values())

    def is_in(self, text: str, folded: str) -> bool:
        """Return whether the text contains a spelling of this word. ``folded`` is ``fold(text)``."""
        __traceback_hide__ = True
        if self.folded in folded or self._with_digraphs in folded or self._search(folded):
            return True
        if not self._has_digraph or text.isascii():
            return False
        other = fold_to_digraphs(text)
        return self._with_digraphs in other or bool(self._search(other))


def _pattern(word: str) -> str:
    """Return a regular expression that finds a folded word, however it is punctuated."""
    __traceback_hide__ = True
    core = _LINK.sub("", word.strip()).lstrip(_OPENING).rstrip(_CLOSING)
    if not any(map(str.isalnum, core)) or len(core) > _LONGEST_PATTERN:
        return re.escape(word)
    # Punctuation at the end still says that the word ends there: "J." does not find "John".
    end = "" if word.endswith(core) else r"(?!\w)"
    first, rest = core[0], core[1:]
    if "@" in core:  # Addresses that differ in punctuation belong to different people.
        body = re.escape(rest) + end
    elif any(map(str.isdecimal, core)):
        kept = [each for each in rest if each not in _NUMBER_SEPARATORS]
        body = "".join(_NUMBER_GAP + re.escape(each) for each in kept)
    else:
        body = _rest_of_name(core) + end
    # Begin with a word, or "anna" would find "Johann-Adam". This is checked after the first
    # character, because a pattern that starts with a literal is found much faster.
    start = r"(?<!\w.)" if first.islower() or word.startswith("+") else ""
    return re.escape(first) + start + body


def _rest_of_name(name: str) -> str:
    """Return the pattern for the characters of a name after the first one."""
    __traceback_hide__ = True
    pattern = ""
    for before, character in pairwise(_NAME_SEPARATORS.sub(" ", name)):
        if character != " ":
            # Scripts without case, such as Japanese and Arabic, write names with or without spaces.
            gap = "['-]?" if before.islower() else _NAME_GAP
            pattern += gap + re.escape(character)
    return pattern
