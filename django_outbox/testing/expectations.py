"""Turn the argument of an assertion into a test for outbox rows, or refuse it.

An argument that is not understood must raise an error. Otherwise it would match no message, and
``assert_nothing_enqueued`` could never fail.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

from django_outbox.conf import has_durable_setting
from django_outbox.encryption.conf import keyring
from django_outbox.event_types.adapters import plain_payload
from django_outbox.event_types.registry import event_types_of
from django_outbox.event_types.sealing import decrypt_fields, find_encrypted_fields, masked_payload
from django_outbox.messages.routing import (
    CALL_PREFIXES,
    CELERY_TASKS,
    django_task_path,
    fitting_topic,
    form_problem,
    matches,
)
from django_outbox.models import OutboxMessage
from django_outbox.producer import Event
from django_outbox.producer.validation import check_class, json_text, topic_of_class

ANYTHING: Final[Any] = object()
_ACCEPTED: Final = "a topic, a topic pattern, an event class, an event instance or a Django task"


@dataclass(frozen=True, slots=True)
class Expectation:
    """The messages that an assertion is about."""

    name: str
    """The topic, the pattern or the task, as a failed assertion names it."""
    is_met_by: Callable[[OutboxMessage], bool]
    details: Mapping[str, Any] = field(default_factory=dict)
    """What else was expected, by heading and without personal values."""


class ExpectedCall(Protocol):
    """A call of a task that a test expects. Django's tasks and durable tasks each have a class for it."""

    name: str
    arguments: dict[str, Any]
    """Those of ``args`` and ``kwargs`` that the test has given, in the form in which they are stored."""
    options: dict[str, Any]
    """The expected options of the call, such as its queue."""
    is_encrypted: bool
    """Whether arguments are stored encrypted, so that a failed assertion must not show them."""

    def is_task_of(self, message: OutboxMessage) -> bool:
        """Return whether the message calls the task with the expected options."""

    def arguments_in(self, message: OutboxMessage) -> Any:
        """Return the decrypted ``args`` and ``kwargs`` of such a message."""


def expectation(
    named: object,
    payload: Any = ANYTHING,
    args: Sequence[Any] | None = None,
    kwargs: Mapping[str, Any] | None = None,
) -> Expectation:
    """Return the expectation for the arguments of ``Outbox.assert_enqueued()``."""
    if _is_task(named) or _is_durable_task(named):
        if payload is not ANYTHING:
            raise TypeError("A task has no payload. Pass its arguments as args=… and kwargs=….")
        return _of_call(_expected_call(named, _given(args, kwargs)))
    if not isinstance(named, str) and not event_types_of(_class_of(named)):
        _refuse(named)
    if args is not None or kwargs is not None:
        raise TypeError("args and kwargs are for Django tasks. For an event, pass payload=….")
    if isinstance(named, str | type):
        return _of_event(named, payload)
    if payload is not ANYTHING:
        raise TypeError("An event instance is the expected payload. Pass its class with payload=….")
    return _of_event(type(named), named)


def _class_of(named: object) -> type[Any]:
    return named if isinstance(named, type) else type(named)


def _is_task(named: object) -> bool:
    if isinstance(named, str | type) or not hasattr(named, "get_backend"):
        return False  # Django 5.2 may have no tasks framework to import.
    from django_outbox.django_tasks.compat import is_task

    return is_task(named)


def _is_durable_task(named: Any) -> bool:
    if not (has_durable_setting() and hasattr(named, "apply_async") and hasattr(named, "name")):
        return False
    from django_outbox.durable.matching import is_durable

    return is_durable(named.app, named.name)


def _refuse(named: object) -> None:
    if hasattr(named, "apply_async") and isinstance(name := getattr(named, "name", None), str):
        if topics := getattr(named, "topics", None):
            raise TypeError(f"For a consumer task, pass one of its topics: {list(topics)!r}.")
        topic = fitting_topic(CELERY_TASKS, name)
        raise TypeError(
            f"For a Celery task, pass the topic of its calls: {topic!r}. Only the calls of"
            " handlers and those through OutboxCelery are enqueued."
        )
    if _class_of(named) is Event:
        raise TypeError("Instead of an Event, pass its topic, and its payload as payload=….")
    if isinstance(named, type):
        topic_of_class(named)  # This raises an error that says how to register it.
    raise TypeError(
        f"Pass {_ACCEPTED}, not an object of the type {type(named).__name__}."
        " The class of an event must be registered with @event_type."
    )


def _of_event(named: str | type[Any], payload: Any) -> Expectation:
    """Expect a topic or a pattern, or the topic and the schema versions of an event class."""
    topic = named if isinstance(named, str) else topic_of_class(named)
    if form_problem(".".join("x" if word in ("*", "#") else word for word in topic.split("."))):
        raise ValueError(
            f"{topic!r} is neither a topic nor a pattern. Use words separated by dots, where a whole"
            " word may be '*' (one word) or '#' (any number of words)."
        )
    kind = type(payload) if isinstance(named, str) else named
    own = [each for each in event_types_of(kind) if matches(topic, each.topic)]
    versions = {each.version for each in own}
    check_class(own[0].topic if own else topic, min(versions, default=1), type(payload))
    wanted = payload if payload is ANYTHING else _as_json(topic, plain_payload(payload))

    def is_met_by(message: OutboxMessage) -> bool:
        return (
            any(matches(topic, name) for name in _names_of(message))
            and (not versions or message.schema_version in versions)
            and (wanted is ANYTHING or _contains(_opened(message), wanted))
        )

    if wanted is ANYTHING:
        return Expectation(repr(topic), is_met_by)
    # A pattern does not say which fields are personal.
    shown = list(wanted) if form_problem(topic) and isinstance(wanted, dict) else wanted
    return Expectation(repr(topic), is_met_by, {"payload fields": masked_payload(topic, shown)})


def _given(args: Sequence[Any] | None, kwargs: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return those of a task's expected ``args`` and ``kwargs`` that were given."""
    if isinstance(args, str | bytes) or not isinstance(args, Sequence | None):
        raise TypeError(f"args must be a list or a tuple, but its type is {type(args).__name__}.")
    if not isinstance(kwargs, Mapping | None):
        raise TypeError(f"kwargs must be a dict, but its type is {type(kwargs).__name__}.")
    return {name: it for name, it in {"args": args, "kwargs": kwargs}.items() if it is not None}


def _expected_call(task: Any, given: Mapping[str, Any]) -> ExpectedCall:
    # Each of these imports needs the task's framework.
    if _is_task(task):
        from django_outbox.django_tasks.expected import ExpectedTask

        return ExpectedTask(task, given)
    from django_outbox.durable.expected import ExpectedDurableTask

    return ExpectedDurableTask(task, given)


def _of_call(call: ExpectedCall) -> Expectation:
    def is_met_by(message: OutboxMessage) -> bool:
        return call.is_task_of(message) and all(
            _is_same(call.arguments_in(message)[name], value)
            for name, value in call.arguments.items()
        )

    shown = dict.fromkeys(call.arguments, "(encrypted)") if call.is_encrypted else call.arguments
    return Expectation(repr(call.name), is_met_by, {**shown, **call.options})


def _names_of(message: OutboxMessage) -> list[str]:
    """Return the message's topic, and the name of its Django or Celery task if it has one."""
    if message.topic.startswith(CALL_PREFIXES):
        return [message.topic, message.topic.partition(".")[2] or message.topic]
    return [message.topic, django_task_path(message.topic, message.payload) or message.topic]


def _as_json(topic: str, value: Any) -> Any:
    return json.loads(json_text(topic, value))


def _opened(message: OutboxMessage) -> Any:
    """Return a copy of the payload with its encrypted fields decrypted."""
    payload = deepcopy(message.payload)
    if members := list(find_encrypted_fields(payload)):
        decrypt_fields(members, keyring(), message.topic, message.message_id)
    return payload


def _is_same(found: Any, wanted: Any) -> bool:
    return _contains(found, wanted) and _contains(wanted, found)


def _contains(found: Any, wanted: Any) -> bool:
    """Return whether ``found`` matches ``wanted``.

    A dict in ``found`` may have additional keys. Lists must have the same length and matching
    items, and all other values must be equal.
    """
    if isinstance(wanted, dict):
        return isinstance(found, dict) and all(
            name in found and _contains(found[name], value) for name, value in wanted.items()
        )
    if isinstance(wanted, list):
        return (
            isinstance(found, list)
            and len(found) == len(wanted)
            and all(_contains(f, w) for f, w in zip(found, wanted, strict=True))
        )
    # True == 1 in Python, but not in JSON.
    return bool(wanted == found) and isinstance(wanted, bool) == isinstance(found, bool)
