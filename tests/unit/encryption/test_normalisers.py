# ruff: noqa: RUF001 - look-alike letters are what is tested here
"""Normalisers: what counts as the same value."""

from __future__ import annotations

import unicodedata

import pytest
from hypothesis import given
from hypothesis import strategies as st

from django_outbox.encryption.normalisers import (
    NAMES,
    folds_case,
    normalise,
    pinned,
    unknown,
)


@pytest.mark.parametrize(
    ("names", "values"),
    [
        (["strip"], ["ali", " ali", "ali\t\n"]),
        (["nfc"], ["Şükrü", unicodedata.normalize("NFD", "Şükrü")]),
        (["nfkc"], ["ABC123", "ＡＢＣ１２３"]),
        (["casefold"], ["straße", "STRASSE", "Strasse"]),
        (["casefold"], ["é", "É", "e\u0301", "E\u0301"]),
        (["turkish_casefold"], ["IŞIK", "ışık", "Işık"]),
        (["turkish_casefold"], ["İPEK", "ipek", "İpek", unicodedata.normalize("NFD", "İPEK")]),
        (
            ["digits"],
            [
                "12345678901",
                "123 456-789.01",
                "TR12345678901",
                "１２３４５６７８９０１",
                "١٢٣٤٥٦٧٨٩٠١",
            ],
        ),
        (["email"], ["ayse@example.com", " Ayse@EXAMPLE.com ", "ａｙｓｅ@example.com"]),
        (["email"], ["émile@Bücher.example", "E\u0301MILE@BÜCHER.example"]),
        (["email@1"], ["groß@example.com", "gross@example.com"]),
        (["casefold"], ["IŞIL İLKER SMITH", "Işıl İlker Smith", "işil i\u0307lker smıth"]),
        (["identifier"], ["DE 100.200-300", "de100200300", "ＤＥ100/200\u2013٣٠٠"]),
        (["strip", "casefold"], ["ali veli", "  ALI VELI "]),
    ],
)
def test_equivalent_spellings_normalise_to_the_same_value(names: list[str], values: list[str]):
    assert len({normalise(value, names) for value in values}) == 1


@pytest.mark.parametrize(
    ("names", "one", "other"),
    [
        ([], "Ali", "ali"),
        (["strip"], "ali", "Ali"),
        (["casefold@1"], "ısı", "isi"),
        (["email"], "a@groß.example", "a@gross.example"),
        (["email"], "a@GROẞ.example", "a@gross.example"),
        (["email"], "a@οδος.example", "a@οδοσ.example"),
        (["email"], "mıke@example.com", "mike@example.com"),
        (["email"], "mİke@example.com", "mike@example.com"),
        (["email"], "mi\u212ae@example.com", "mike@example.com"),
        (["email"], "ſam@example.com", "sam@example.com"),
        (["email"], "ﬁn@example.com", "fin@example.com"),
        (["identifier"], "DE100", "PT100"),
        (["identifier"], "A&B1", "AB1"),
        (["case_sensitive"], "Ali", "ali"),
        (["turkish_casefold"], "ILIK", "İLİK"),
        (["digits"], "123", "124"),
        (["nfc"], "²", "2"),
    ],
)
def test_different_values_stay_different_after_normalising(names: list[str], one: str, other: str):
    assert normalise(one, names) != normalise(other, names)


@given(st.text(), st.sampled_from(NAMES))
def test_normalising_twice_changes_nothing(value: str, name: str):
    once = normalise(value, [name])
    assert normalise(once, [name]) == once


@given(st.text(st.characters(codec="ascii")), st.sampled_from(["casefold", "email"]))
def test_an_ascii_value_has_the_same_tag_under_both_versions(value: str, name: str):
    assert normalise(value, [f"{name}@1"]) == normalise(value, [f"{name}@2"])


def test_a_normaliser_without_a_version_is_the_newest():
    assert pinned("email") == "email@2"
    assert pinned("casefold") == "casefold@2"
    assert pinned("digits") == "digits@1"
    assert pinned("digits@2") == "digits@2"
    assert normalise("a1", ["digits@1"]) == "1"


def test_the_error_for_an_unknown_normaliser_names_it_and_hides_the_value():
    assert unknown(("digits", "phone", "strip@7")) == ("phone", "strip@7")
    with pytest.raises(LookupError, match="phone") as caught:
        normalise("12345678901", ["phone"])
    assert "12345678901" not in str(caught.value)


def test_folds_case_is_true_only_with_a_casefold_or_email_normaliser():
    assert folds_case(("strip", "casefold"))
    assert folds_case(("turkish_casefold@1",))
    assert folds_case(("email",))
    assert not folds_case(("strip", "digits"))
