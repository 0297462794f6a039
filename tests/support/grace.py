"""A short grace period for child processes whose tests only wait for a dead worker's lease."""

from contextlib import suppress

SHORT_GRACE = 3.0


def shorten_grace(seconds: float = SHORT_GRACE) -> None:
    """Make this process take work over that many seconds after it has seen an ended lease."""
    with suppress(ImportError):  # Older releases lack the module.
        from django_outbox.deliveries import grace

        grace.GRACE = seconds
