"""Stand-ins for a payment service and a carrier. Like real ones, they ignore a repeated key.

They keep their records in memory, so run only one worker process with them.
"""

from __future__ import annotations

payments: dict[str, int] = {}
refunds: dict[str, str] = {}


def charge(cents: int, key: str) -> str:
    """Take a payment, and return its id."""
    payments.setdefault(key, cents)
    return key


def find_payment(key: str) -> str | None:
    """Return the id of the payment with this key, or None."""
    return key if key in payments else None


def refund(payment: str, key: str) -> None:
    """Give a payment back."""
    refunds.setdefault(key, payment)


def ship(country: str, key: str) -> str | None:
    """Return a tracking number, or None if the carrier does not deliver to the country."""
    return None if country == "AQ" else key
