# ruff: noqa: RUF001 - letters of other languages are what is tested here
"""Which spellings a search by decrypting finds, and which it keeps apart."""

from itertools import permutations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from django_outbox.encryption.spelling import Word, fold, words_of

INVISIBLE = "\x02\x7f\xad\u034f\u061c\u180e\u200b\u200c\u200d\u200e\u200f\u2060\ufe0f\ufeff"
#: Each spelling finds all others in its line.
SAME = [
    ["Obermaier", *(f"Ober{each}maier" for each in INVISIBLE)],
    ["Ada King", "\u202aAda King\u202c", "\u2068Ada\u2069 \u200e King", "Ａｄａ　Ｋｉｎｇ"],
    [f"Ada{each}King" for each in [*" \t\n\xa0\u2009\u202f", "  ", ", ", "，", "، "]],
    ["OBrien", *(f"O{each}Brien" for each in "'’‘ʼʻ´`′＇")],
    ["Annemarie", *(f"Anne{each}Marie" for each in "-‐‑‒–—−－")],
    ["Anne-Marie", "Anne Marie", "Anne – Marie"],
    ["D'Angelo", "D Angelo", "D’ Angelo"],
    ["St. John", "St John"],
    ["José", "Jose\u0301", "JOSE", "𝐉𝐨𝐬𝐞"],
    ["Nguyễn Đức", "Nguyen Duc"],
    ["Ștefan", "Ştefan", "Stefan"],
    ["Strauß", "STRAUẞ", "Strauss"],
    ["Müller", "Mu\u0308ller", "MUELLER"],
    ["Søren", "Sören", "Soren"],
    ["Søren Ågård", "Soeren Aagaard"],
    ["Đoković", "Djokovic"],
    ["Łukasz", "Lukasz"],
    ["Işık İpek", "ISIK IPEK", "isik ipek"],
    ["Þórður Sæmundur", "Thordur Saemundur"],
    ["Ħabib Ɗanjuma Əli", "Habib Danjuma Eli"],
    ["Griﬃn Ĳssel Lebœuf", "Griffin IJssel Leboeuf"],
    ["Marcel·lí", "Marceŀlí", "Marcelli"],
    ["Пётр", "ПЕТР"],
    ["Андрій", "Андрiй"],
    ["Марʼяна Ґалаґан", "Мар'яна Галаган"],
    ["Νίκος", "ΝΙΚΟΣ", "νικοσ"],
    ["علي", "علی", "على"],
    ["كريم", "کریم"],
    ["أحمد", "احمد", "أَحْمَد", "احـــمد"],
    ["فاطمة", "فاطمه", "فاطمہ"],
    ["علی\u200cرضا", "علیرضا", "علی رضا"],
    ["כֹּהֵן", "כהן", "כהנ"],
    ["ज़ोया", "जोया"],
    ["ヤマダ", "やまだ", "ﾔﾏﾀﾞ", "ヤマタ゛"],
    ["キョウコ", "ｷﾖｳｺ"],
    ["ジョン・スミス", "ジョン スミス", "ジョンスミス"],
    ["山田太郎", "山田　太郎"],
    ["김민수", "김 민수", "\u1100\u1175\u11b7민수"],
    ["0912345", "٠٩١٢٣٤٥", "۰۹۱۲ ۳۴۵", "०९१२३४५", "０９１２ー３４５"],
    ["123456789", "123-45-6789", "123 45 6789", "123.456.789", "12/345/6789", "123,456,789"],
    ["0301234567", "(030) 123 45 67", "030 / 1234567", "030‑123\xa04567"],
    ["+15551234567", "+1 (555) 123-4567", "1.555.123.4567", "\u202a+1(555)1234567\u202c"],
    ["GB29NWBK6016", "gb29 nwbk 6016"],
    ["CHE-123.456.789", "CHE123456789"],
    ["12345678Z", "12.345.678-Z"],
    ["ada@example.com", "<ada@example.com>;", "ada＠example。com", "ada@example.com."],
]
#: Pairs of a stored and a typed text.
FOUND = [
    ("Ada\xa0 King", '"ada king"'),
    ("Ada\r\nKing", "„ada king“"),
    ("Ada King", "« ada king »"),
    ("Ada King", "‘Ada’"),
    ("Obermüller", "mueller"),
    ("Obermueller", "müller"),
    ("123-45-6789", "456"),
    ("123456789", "123-"),
    ("1234", "\u0661\u066c\u0662\u0663\u0664"),
    ("Ada King", "Ada\u2800"),
    ("a - b", "-"),
    ("J. R. Smith", "J.R. Smith"),
    ("J R Smith", "J.R. Smith"),
    ("Jean J.-P. Roy", "J-P"),
    ("ada@example.com", "mailto:ada@example.com"),
    ("+49 30 1234", "tel:+49301234"),
]
NOT_FOUND = [
    *(("Ada King", each) for each in ["\u200b", "\u0301", "-", "'", ".", "()", ".*", "a.a", "\0"]),
    ("King Ada", "“ada king”"),
    ("King Ada", '\u202a"ada king"\u202c'),
    ("Johann Adam", "anna"),
    ("Johann-Adam", "anna"),
    ("Ann Abel", "anna"),
    ("John", "Joe"),
    ("John", "J."),
    ("J. Rogers", "J.R."),
    ("alee@example.com", "a.lee"),
    ("ada@example.com", "mailto:"),
    ("Annette", "Anne-"),
    ("Muller", "Mueller"),
    ("Петр", "Petr"),
    ("ヤマダ", "ヤマタ"),
    ("ユキ", "ユーキ"),
    ("김한", "김하"),
    ("कुमार", "कमर"),
    ("حسين", "حسن"),
    ("annlee@example.com", "ann-lee@example.com"),
    ("ann.lee1@example.com", "annlee1@example.com"),
    ("123-45-6789", "123456780"),
    ("123456789", "6789-123"),
    ("6789", "ada6789"),
    ("flat 12, floor 34", "1234"),
    ("12, 34", "1234"),
    ("12\n34", "1234"),
    ("030 1497", "+49"),
]


def finds(stored, typed):
    words = words_of(typed)
    return bool(words) and all(Word(each).is_in(stored, fold(stored)) for each in words)


@pytest.mark.parametrize("spellings", SAME, ids=lambda each: each[0])
def test_spellings_find_each_other(spellings):
    assert [pair for pair in permutations(spellings, 2) if not finds(*pair)] == []


def test_parts_and_phrases_are_found():
    assert [pair for pair in FOUND if not finds(*pair)] == []


def test_different_names_and_numbers_are_not_found():
    assert [pair for pair in NOT_FOUND if finds(*pair)] == []


@given(st.text() | st.text("a1 ü-'\".+(\\[@\u200b"))
def test_every_text_with_a_word_finds_itself(text):
    assert finds(text, text) == bool(words_of(text))
