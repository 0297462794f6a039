"""The cells that the admin's lists share."""

from datetime import UTC, datetime, timedelta
from uuid import UUID, uuid1, uuid7

import pytest
from django.utils.html import strip_tags

from django_outbox.admin import rows


@pytest.mark.parametrize(
    "new_id",
    [lambda n: uuid7(), lambda n: uuid1(), lambda n: UUID(int=n), lambda n: UUID(int=n << 96)],
)
def test_ids_that_were_made_together_have_different_short_ids(new_id):
    short = rows.short_ids([new_id(n) for n in range(100)] * 2)
    assert len(set(short.values())) == 100
    assert all(len(text) <= 9 and text in str(full) for full, text in short.items())


def test_a_short_id_grows_until_it_differs():
    assert len(set(rows.short_ids(UUID(int=n << 48) for n in range(3)).values())) == 3


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0, "0 s ago"),
        (-3.4, "3 s ago"),
        (-310, "5 min ago"),
        (3599, "in 1 h"),
        (-180_000, "2 d ago"),
    ],
)
def test_an_age_has_one_unit(seconds, text):
    now = datetime(2026, 6, 1, tzinfo=UTC)
    assert strip_tags(rows.age(now + timedelta(seconds=seconds), now)) == text


def test_a_text_stays_text_in_the_cell_and_on_hover():
    assert rows.one_line('"<b>\n\u202e').count(r"&quot;&lt;b&gt; \u202e") == 2
