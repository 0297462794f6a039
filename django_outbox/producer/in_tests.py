"""Refuse an event in a ``TestCase`` if production would refuse it for lack of a transaction.

A ``TestCase`` wraps each test in a transaction, which would hide a missing ``atomic()``. A test may rely
on that transaction for the events that it enqueues itself, and for the data that it sets up.
"""

from __future__ import annotations

import traceback
from itertools import takewhile
from types import FrameType
from typing import Final

from django.db.models import Model
from django.db.models.signals import ModelSignal

from django_outbox.databases import Database, compat
from django_outbox.exceptions import NotInTransaction
from django_outbox.messages import Message

#: The functions of unittest, Django and pytest that prepare a test.
_SET_UP: Final = frozenset(
    {"setUp", "setUpTestData", "setUpClass", "call_fixture_func", "login", "force_login"}
)
#: The modules that make test data: pytest's shared fixtures, factory_boy and Model Bakery.
_FACTORIES: Final = ("conftest", "factory.base", "model_bakery.baker")
#: The modules that run Celery tasks and management commands.
_JOBS: Final = ("celery.app.task", "django.core.management.base")
#: The packages that run a handler or a task as a worker does, with a transaction if it has one there.
_WORKERS: Final = (
    "django_outbox.consumers.",
    "django_outbox.django_tasks.",
    "django_outbox.durable.",
)
_TEST_RUNNERS: Final = ("unittest.case", "_pytest.")
_NOTE: Final = (
    "The transaction of a TestCase does not count, because production does not have it. If the test"
    " saves the object only as test data, or stands in for a caller that has a transaction, wrap the"
    " test's call in transaction.atomic()."
)


def refuse_test_transaction(database: Database, topic: str) -> None:
    """Raise ``NotInTransaction`` if the calling code has a transaction only because it is being tested."""
    connection = database.connection
    if compat.blocks_outside_tests(connection) or not compat.in_atomic_block(connection):
        return
    options = connection.settings_dict
    if options["AUTOCOMMIT"] and _fails_in_production(atomic_requests=options["ATOMIC_REQUESTS"]):
        error = NotInTransaction(topic, database.alias, in_on_commit=False)
        error.add_note(_NOTE)
        raise error


def _fails_in_production(*, atomic_requests: bool) -> bool:
    """Return whether the event comes from a request, or from saving a model where production has no transaction."""
    stack = [
        frame
        for frame, _ in traceback.walk_stack(None)
        if not _module_of(frame).startswith("django_outbox.producer.")
    ]
    if _module_of(stack[0]).startswith("django_outbox."):
        return False  # Tasks and other features open a transaction if there is none.
    frames = list(takewhile(lambda frame: not _module_of(frame).startswith(_TEST_RUNNERS), stack))
    modules = [_module_of(frame) for frame in frames]
    if "django.core.handlers.base" in modules:
        return True
    is_set_up = any(frame.f_code.co_name in _SET_UP for frame in stack)
    if is_set_up or any(module.endswith(_FACTORIES) for module in modules):
        return False
    if not any(map(_is_of_model_change, frames)):
        return False
    is_after_commit = any(frame.f_code.co_name == "captureOnCommitCallbacks" for frame in frames)
    if is_after_commit or any(module.startswith(_WORKERS) for module in modules):
        return True
    if any(map(_is_of_atomic_work, frames)):
        return False  # The test has called the bare function, which a worker runs in a transaction.
    # With ATOMIC_REQUESTS, any function that the test calls itself may serve only views.
    return not atomic_requests or any(module in _JOBS for module in modules)


def _is_of_model_change(frame: FrameType) -> bool:
    name = frame.f_code.co_name
    if name == "send":
        return isinstance(frame.f_locals.get("self"), ModelSignal)
    return name in ("save", "delete") and isinstance(frame.f_locals.get("self"), Model)


def _is_of_atomic_work(frame: FrameType) -> bool:
    """Return whether the frame is of a function that takes a message, or calls a task with ``atomic=True``."""
    if _module_of(frame) == "celery.app.task":
        return getattr(frame.f_locals.get("self"), "atomic", None) is True
    arguments = frame.f_code.co_varnames[: frame.f_code.co_argcount]
    return any(isinstance(frame.f_locals.get(name), Message) for name in arguments)


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))
