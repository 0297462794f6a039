"""The ``@webhook_event`` decorator, and the registry of event types that may be sent as webhooks.

Each such event has an *owner*, such as a customer's account, and is sent only to that owner's
endpoints.

The owner is a field of the payload, so a call cannot forget it, and a forwarded header cannot
change it.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from enum import Enum
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from uuid import UUID

from django.apps import apps
from django.db.models import Model

from django_outbox.event_types.registry import InvalidEventType, all_event_types
from django_outbox.event_types.schemas import member_at
from django_outbox.foundation.orm.tenancy import configured
from django_outbox.messages import Message
from django_outbox.messages.routing import CELERY_TASKS, DJANGO_TASKS
from django_outbox.tenants import current_tenant

if TYPE_CHECKING:
    from django_outbox.models import OutboxMessage


class Owner(Enum):
    """The type of ``TENANT``, the special owner that stands for a whole tenant instead of an id."""

    TENANT = "tenant"


#: Pass this as ``owner`` for events and endpoints that belong to the active tenant as a whole.
TENANT: Final = Owner.TENANT


class Declaration(NamedTuple):
    """The arguments of one ``@webhook_event``."""

    owner: str | Owner
    owner_model: str
    """The label of the owner's model, such as ``shop.company``, or an empty string."""


class OwnerKey(NamedTuple):
    """The values of the columns ``owner_model`` and ``owner`` of ``Endpoint`` for one owner.

    Both are empty if the owner is ``TENANT``.
    """

    owner_model: str
    owner: str


_declared: dict[tuple[str, int], Declaration] = {}
_owner_model_callbacks: set[Callable[[], None]] = set()


def webhook_event[Definition: type[Any]](
    *, owner: str | Owner, owner_model: type[Model] | str | None = None
) -> Callable[[Definition], Definition]:
    """Return a class decorator that lets an event type be sent to webhook endpoints.

    Write it above ``@event_type``. Each version of a topic has to opt in by itself.

    :param owner: The JSON pointer of the field that names the event's owner, such as ``"/account_id"``. The
        event reaches only that owner's endpoints. The field cannot be a personal field. Its value must be a
        non-empty string, a UUID or an integer. The decorator does not check the field's type, and an event with
        any other value reaches no endpoint. With ``TENANT``, the owner is the tenant that was active at
        ``enqueue()``.
    :param owner_model: The model whose primary key the field holds, as a class or as a label such as
        ``"shop.Company"``. The event then reaches only endpoints that were created for an instance of that model.
        Without it, the event reaches only endpoints that were created for a plain id. Deleting an instance
        retires its endpoints.
    :returns: A decorator that returns the class unchanged.
    :raises InvalidEventType: If ``owner`` points to a personal field or to no field of the schema, if
        ``owner_model`` is not a model, or if the event type's topic is one for Celery tasks or Django tasks.
    :raises TypeError: If the class is not registered with ``@event_type``.
    """

    def declare(definition: Definition) -> Definition:
        registered = [each for each in all_event_types() if each.definition is definition]
        if not registered:
            raise TypeError(
                f"{definition.__qualname__} is not an event type. Write @webhook_event above @event_type."
            )
        label = "" if owner_model is None else model_label(owner_model)
        for each in registered:
            fields, problem = each.sensitive_fields, ""
            if each.topic.split(".")[0] in (DJANGO_TASKS, CELERY_TASKS):
                problem = "a task message cannot be sent as a webhook."
            elif label is None:
                problem = (
                    f"owner_model={owner_model!r} is not a model or a label such as 'shop.Company'."
                )
            elif owner is TENANT:
                problem = "owner=TENANT cannot be combined with owner_model." if label else ""
            elif not (isinstance(owner, str) and owner.startswith("/") and fields.describe(owner)):
                problem = (
                    f"owner={owner!r} does not point to a field in the schema. Use a JSON pointer such as"
                    " '/account_id', or TENANT."
                )
            elif fields.protect(owner):
                problem = (
                    f"owner={owner!r} is a personal field, but the relay has to read the owner in"
                    " plaintext. Use a field that contains no personal data."
                )
            if problem:
                raise InvalidEventType(each.topic, each.version, problem)
            _declared[each.topic, each.version] = Declaration(owner, label or "")
        if label:
            for callback in _owner_model_callbacks:
                callback()
        return definition

    return declare


def on_owner_model(callback: Callable[[], None]) -> None:
    """Call a function after each later ``@webhook_event`` that has an ``owner_model``."""
    _owner_model_callbacks.add(callback)


def declared_events() -> set[tuple[str, int]]:
    """Return the (topic, version) pair of each event type that is decorated with
    ``@webhook_event``.
    """
    return set(_declared)


def declared_owners() -> set[Declaration]:
    """Return each distinct combination of ``owner`` and ``owner_model`` in ``@webhook_event``."""
    return set(_declared.values())


def declaration_of(topic: str, version: int) -> Declaration:
    """Return the arguments of the ``@webhook_event`` of one of ``declared_events()``."""
    return _declared[topic, version]


def owner_models() -> list[str]:
    """Return the sorted labels of the models that own events. An empty label stands for plain ids."""
    return sorted({each.owner_model for each in _declared.values() if each.owner is not TENANT})


def model_label(model: Any) -> str | None:
    """Return the label under which a model's instances own endpoints, or None if it is not a model.

    ``model`` is a class or a label. A proxy model has the label of its concrete model.
    """
    if isinstance(model, str):
        try:
            model = apps.get_model(model, require_ready=False)
        except LookupError, ValueError:
            return None
    if not (isinstance(model, type) and issubclass(model, Model)):
        return None
    return (model._meta.concrete_model or model)._meta.label_lower


def webhook_topics() -> list[str]:
    """Return the sorted topics that endpoints can subscribe to, for example as the choices of a form."""
    return sorted({topic for topic, _ in _declared})


def owner_of(message: Message | OutboxMessage, tenant: str) -> OwnerKey | None:
    """Return the owner whose webhook endpoints may receive the message.

    ``tenant`` is the message's tenant, or an empty string. Return None if the event type has no
    ``@webhook_event``, if the payload's owner field holds no valid id, or if the owner is
    ``TENANT`` and the message has no tenant.
    """
    __traceback_hide__ = True
    declared = _declared.get((message.topic, message.schema_version))
    if declared is None:
        return None
    if isinstance(declared.owner, Owner):
        return OwnerKey("", "") if tenant else None
    try:
        value = member_at(message.payload, declared.owner)
    except ValueError, RecursionError:
        return None
    # An empty owner would match the endpoints of the tenant itself.
    is_id = type(value) in (str, int, UUID) and value != ""
    return OwnerKey(declared.owner_model, str(value)) if is_id else None


def activated(tenant: str | None) -> AbstractContextManager[object]:
    """Return a context manager that activates an owner's tenant, unless it is already active."""
    hook = configured()
    return hook.activate(tenant) if hook and tenant != current_tenant() else nullcontext()
