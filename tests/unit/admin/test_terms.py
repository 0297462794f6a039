"""Which arguments a typed or pasted term finds."""

import pytest
from django.utils import timezone

from django_outbox.admin.terms import Term

ID = "0f8fad5b-d9cb-469f-a165-70867728950e"


@pytest.mark.parametrize(
    ("value", "found", "missed"),
    [
        (
            "İpek Y\u0131ld\u0131z",
            ["ipek", "YILDIZ", "ipek\xa0 yildiz"],
            ["ipe", "\u200e", "\u0301"],
        ),
        ("O\u02bbktam", ["O'ktam", "'o\u2019ktam'"], []),
        ("Jörg\nBrandt", ["Jo\u0308rg Brandt", "Joerg", "\u200eBrandt"], []),
        (
            "4711",
            ['"4711"', "#4711", "„4711“", "« 4711 »", "`4711`", "(4711,)", "4,711", "4711.0"],
            ["471", "04711", "47.11", "-4711", "#", "nan"],
        ),
        ("19.9", ["19.90", "19,90 €", "$19.90"], ["199", "19.09"]),
        ("1234.50", ["1234.5", "1,234.50", "1.234,5", "1\u202f234,50"], ["123450"]),
        ("007", ["007"], ["7"]),
        (
            "2027-03-04T23:30:00Z",
            [
                "2027-03-04",
                "2027-03-05",
                "5.3.2027",
                "03/04/2027",
                "2027-03-04 23:30",
                "2027-03-05T00:30:00+01:00",
            ],
            ["2027-03-03", "2027-03-04 23:31"],
        ),
        ("due 2027-03-04T10:00", ["2027-03-04"], []),
        ("9999-12-31T23:59:59Z", ["9999-12-31"], ["x"]),
        (ID, [ID.upper(), ID.replace("-", ""), f"UUID('{ID}')"], []),
        (ID.replace("-", ""), [ID], []),
        ("ada@example.org", ["<mailto:ADA@example.org>", "@example.org"], ["da@example.org"]),
    ],
)
def test_spellings(value, found, missed):
    with timezone.override("Europe/Berlin"):
        assert [each for each in found + missed if Term(each).matches(value)] == found


def test_a_long_value_is_shown_around_its_match():
    shown = Term("4711").excerpt("47110 " * 500 + "order 4711 is late " + "x " * 500)
    assert "order 4711 " in shown
    assert len(shown) < 200


@pytest.mark.parametrize(
    ("values", "found", "missed"),
    [
        (["İpek Y\u0131ld\u0131z"], ["yildiz ipek", "Yildiz, Ipek"], ["yildiz anna"]),
        (["Anna", "Smith"], ["anna smith"], ["anna smit"]),
        (["+49 171 234 5678"], ["+491712345678", "0049 171/2345678"], ["+49171234567", "5678 171"]),
        (["+491712345678"], ["+49 (0) 171 234-5678"], ["+49 171 234 5679"]),
        (["(415) 555-0134"], ["4155550134"], []),
        (["12345.67"], [], ["1234567"]),
    ],
)
def test_words_in_any_order_and_digits_in_any_groups(values, found, missed):
    shown = {each: Term(each).found_in(["other", *values]) for each in found + missed}
    assert shown == {each: values if each in found else [] for each in shown}
