"""The table of the outcomes of a durable call's run."""

from itertools import product

import pytest

from django_outbox.durable.worker.outcomes import Ending, Facts, Fault, outcome_of

# The columns are those of Facts. A star stands for any value.
TABLE = """
NOT_BEGUN  NONE         *      *      *      SUCCEEDED
NOT_BEGUN  PASSING      *      *      *      WAIT
NOT_BEGUN  LASTING      *      *      *      FAILED
NOT_BEGUN  UNENCODABLE  *      *      *      FAILED
RETURNED   NONE         *      *      *      SUCCEEDED
RETURNED   PASSING      False  *      *      SUCCEEDED
RETURNED   PASSING      True   *      True   CUT_SHORT
RETURNED   PASSING      True   *      False  FAILED
RETURNED   LASTING      False  *      *      SUCCEEDED
RETURNED   LASTING      True   *      *      FAILED
RETURNED   UNENCODABLE  *      *      *      FAILED
EXCUSED    *            *      *      *      SUCCEEDED
RETRIED    *            *      *      *      RETRY
POSTPONED  *            *      *      *      WAIT
RAISED     *            *      *      *      FAILED
LOST       *            *      True   True   CUT_SHORT
LOST       *            *      True   False  FAILED
LOST       *            *      False  *      FAILED
"""
ROWS = [line.split() for line in TABLE.strip().splitlines()]


@pytest.mark.parametrize("ending", Ending)
def test_exactly_one_row_gives_the_outcome_of_any_facts(ending):
    for fault, *flags in product(Fault, *[[False, True]] * 3):
        words = [ending.name, fault.name, *map(str, flags)]
        found = [
            row[-1] for row in ROWS if all(a in ("*", b) for a, b in zip(row, words, strict=False))
        ]
        assert found == [outcome_of(Facts(ending, fault, *flags)).name], words
