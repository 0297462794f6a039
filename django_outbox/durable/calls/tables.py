"""Find out whether a call comes before ``migrate`` has created the tables that would store it.

A failed statement would abort the caller's transaction, so the tables are inspected first. That takes
several queries, and is therefore done only for the code that ``migrate`` itself runs.
"""

from __future__ import annotations

from functools import partial
from inspect import currentframe

from django.apps import apps
from django.core import checks

from django_outbox.brokers.celery import state
from django_outbox.conf import outbox_settings
from django_outbox.durable.calls.side_connection import outside_event_loop
from django_outbox.encryption.keys.fingerprints import lacks_fingerprint_table
from django_outbox.parts import has_keyring, should_encrypt


def may_precede_migrations() -> bool:
    """Return whether the caller is a migration, a system check or an app's ``ready()``."""
    # Django has no signal for checks.
    run_checks, frame = getattr(checks.run_checks, "__code__", None), currentframe()
    while frame is not None and frame.f_code is not run_checks:
        frame = frame.f_back
    return frame is not None or state.is_migrating() or not apps.ready


def lacks_tables(alias: str, *, is_durable: bool) -> bool:
    """Return whether code that ``migrate`` runs is making a call that cannot be stored yet."""
    return may_precede_migrations() and outside_event_loop(partial(_inspect, alias, is_durable))


def _inspect(alias: str, is_durable: bool) -> bool:
    if not state.has_outbox_table(alias):
        return True
    is_encrypted = should_encrypt(outbox_settings().celery.seal) or (is_durable and has_keyring())
    return is_encrypted and lacks_fingerprint_table(alias)
