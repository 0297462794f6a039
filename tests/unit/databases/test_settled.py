from __future__ import annotations

from datetime import timedelta

from django_outbox.databases.claims import Lease
from django_outbox.databases.lifecycle import FailedAttempt, Settled
from django_outbox.foundation.logs.text import LAST_ERROR_LENGTH
from django_outbox.messages.batches import Dead, Published, Released, Retry


def test_outcomes_are_grouped_by_statement_and_sorted_by_row_id() -> None:
    settled = Settled.of(
        {
            9: Published(),
            3: Retry(timedelta(seconds=1.5), "nack"),
            7: Dead("unroutable"),
            1: Released(),
            4: Published(),
            5: Retry(timedelta(seconds=30), "no queue", is_charged=False),
        }
    )
    assert settled == Settled(
        published=[4, 9],
        released=[1],
        failed=[
            FailedAttempt(3, 1.5, "nack", is_charged=1),
            FailedAttempt(5, 30.0, "no queue", is_charged=0),
            FailedAttempt(7, None, "unroutable", is_charged=1),
        ],
    )


def test_a_delay_is_never_negative() -> None:
    [failed] = Settled.of({1: Retry(timedelta(seconds=-5), "x")}).failed
    assert failed.delay == 0


def test_a_reason_is_cleaned_and_truncated_to_fit_last_error() -> None:
    [failed] = Settled.of({1: Dead("\x00\ud800" + "ü" * 10_000)}).failed
    assert failed.reason.startswith("\ufffd?ü")
    assert len(failed.reason) == LAST_ERROR_LENGTH


def test_every_lease_has_a_token_of_its_own() -> None:
    leases = [Lease.new(timedelta(minutes=1), "h" * 200) for _ in range(2)]
    assert leases[0].token != leases[1].token
    assert (leases[0].seconds, leases[0].leased_by) == (60.0, "h" * 100)
