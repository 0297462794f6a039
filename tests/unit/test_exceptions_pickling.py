"""Celery's pools, parallel test runners and result backends pickle exceptions."""

import copy
import inspect
import pickle
from datetime import UTC, datetime, timedelta
from uuid import uuid4

from django_outbox import event_types, exceptions, transports
from django_outbox.encryption import exceptions as encryption_exceptions
from tests.support.offenders import check_each

#: An argument for each annotation that the exceptions' constructors have.
ARGUMENTS = {
    "str": "text",
    "str | None": "text",
    "str | BaseException": "text",
    "object": 7,
    "int": 3,
    "bool": True,
    "list[str]": ["one", "two"],
    "UUID": uuid4(),
    "frozenset[UUID]": frozenset([uuid4()]),
    "datetime": datetime.now(UTC),
    "timedelta": timedelta(seconds=3),
    "timedelta | datetime | float": 3,
    "timedelta | datetime | float | None": 3,
    "str | timedelta | datetime | float | None": "30",
    "Exception": OSError(),
}


def example_of(kind):
    if not inspect.isfunction(kind.__init__):
        return kind("text")
    _, *parameters = inspect.signature(kind.__init__).parameters.values()
    named = [each for each in parameters if each.kind is not each.VAR_KEYWORD]
    return kind(**{each.name: ARGUMENTS[each.annotation] for each in named})


def described(error):
    return type(error), str(error), error.args, vars(error)


def test_every_public_exception_survives_pickling_and_copying():
    kinds = [
        kind
        for module in (exceptions, encryption_exceptions, event_types, transports)
        for _, kind in inspect.getmembers(module, inspect.isclass)
        if issubclass(kind, BaseException)
    ]

    def check(kind):
        error = example_of(kind)
        error.add_note("a note")
        assert described(pickle.loads(pickle.dumps(error))) == described(error)
        assert described(copy.copy(error)) == described(error)

    assert {exceptions.PostponeMessage, event_types.InvalidEventType} <= set(kinds)
    check_each(check, kinds)
