"""The documented import path of the classes in ``message_keys``."""

from django_outbox.message_keys import Cancellation, KeyedResult, KeyOutcome, Replace, Unique

__all__ = ["Cancellation", "KeyOutcome", "KeyedResult", "Replace", "Unique"]
