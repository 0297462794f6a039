"""Subjects, which are the persons whom encrypted values belong to, and the marker ``Erased``.

A field or an event type with the ``subject`` option encrypts its values with that person's own key.
Erasing the person destroys the key. The package ``erasure`` does that work. This module has only the
values and declarations that all code may meet, and performs no I/O. Pickles name its classes.
"""

from __future__ import annotations

import re
from abc import ABCMeta
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import datetime, timedelta
from decimal import Decimal
from hashlib import sha256
from typing import TYPE_CHECKING, Any, NoReturn, cast
from uuid import UUID

from django.utils.functional import Promise

from django_outbox.encryption.exceptions import InvalidSubject, SubjectErased
lazy from django_outbox.encryption.keys.keyrings import format_pae

if TYPE_CHECKING:
    from django.db.models import Model

_KIND = re.compile(r"[a-z][a-z0-9_-]{0,49}")
_UUID = re.compile(r"[0-9a-f]{8}(-?)(?:[0-9a-f]{4}\1){3}[0-9a-f]{12}", re.ASCII | re.IGNORECASE)
LONGEST_ID = 200


@dataclass(frozen=True, slots=True, init=False)
class Subject:
    """A person, identified by a kind and an id. ``str()`` returns ``kind:id``.

    The kind keeps customer 7 apart from employee 7. In a project with tenants, a subject always
    refers to a person of the active tenant.

    :param kind: A lowercase word, such as ``"customer"``.
    :param id: An integer, a UUID, or a text of at most 200 characters. It is stored in plaintext
        and is never erased, so it must not be personal data such as an e-mail address.
    :raises InvalidSubject: If the kind or the id is invalid.
    """

    kind: str
    id: str

    def __init__(self, kind: str, id: str | int | UUID) -> None:  # noqa: A002  # named after the attribute
        object.__setattr__(self, "kind", valid_kind(kind))
        object.__setattr__(self, "id", _id_text(kind, id))

    @classmethod
    def of(cls, given: SubjectLike) -> Subject:
        """Convert a reference to a person to a ``Subject``.

        :param given: ``"customer:7"``, ``("customer", 7)`` or a ``Subject``.
        :returns: The subject.
        :raises InvalidSubject: If the value has another form, or its kind or id is invalid.
        """
        match given:
            case Subject():
                return given
            case str() if ":" in given:
                return cls(*given.split(":", 1))
            case (kind, identifier):
                return cls(kind, identifier)
        raise InvalidSubject('A subject is written as "kind:id" or as a pair (kind, id).')

    def digest(self, tenant: str | None) -> str:
        """Return a hash of the tenant, kind and id, by which the person's key row is looked up.

        Unlike the id itself, the hash is compared exactly even by a database that ignores case.
        """
        return sha256(format_pae("subject", tenant or "", self.kind, self.id)).hexdigest()[:32]

    def __str__(self) -> str:
        return f"{self.kind}:{self.id}"


type SubjectLike = Subject | str | tuple[str, str | int | UUID]


def valid_kind(kind: object) -> str:
    """Return the kind of a subject, or raise ``InvalidSubject`` if it is not a lowercase word."""
    if not (isinstance(kind, str) and _KIND.fullmatch(kind)):
        raise InvalidSubject(
            "The kind of a subject starts with a lowercase letter, and has at most 50 lowercase"
            ' letters, digits, hyphens or underscores, for example "customer".'
        )
    return kind


def _id_text(kind: str, given: object) -> str:
    if type(given) is UUID:
        return str(given)
    text = str(given) if isinstance(given, str | int | UUID) and type(given) is not bool else ""
    if not (0 < len(text) <= LONGEST_ID and text.isprintable() and text == text.strip()):
        raise InvalidSubject(
            f"The id of a subject of the kind {kind!r} must be an integer, a UUID, or a text of 1"
            f" to {LONGEST_ID} printable characters without spaces around it."
        )
    # A column and a payload may spell the same UUID differently.
    return str(UUID(text)) if _UUID.fullmatch(text) else text


def has_uuid(subject: Subject) -> bool:
    """Return whether the person's id is a UUID, which is never given to another person."""
    return _UUID.fullmatch(subject.id) is not None


def declaration(given: object, example: str) -> tuple[str, str]:
    """Validate the ``subject`` argument of a field or an event type, and return it as a tuple.

    It must be a pair of a kind and the field or path that holds the person's id. Otherwise raise
    ``InvalidSubject``, whose message shows ``example`` as the second item.
    """
    match given:
        case (kind, str() as source) if source:
            return valid_kind(kind), source
    raise InvalidSubject(f'subject must be a pair such as ("customer", "{example}").')


@dataclass(frozen=True, slots=True)
class TopicSubject:
    """An event type's ``subject`` option: how to find the person whom an event is about."""

    kind: str
    #: The JSON pointer of the subject's id in the payload.
    pointer: str
    #: Whether personal fields are encrypted with the person's key rather than the topic's key.
    has_own_key: bool

    def named(self, identifier: Any) -> Subject | None:
        """Convert a person's id from a payload to a ``Subject``, or return None if it is invalid."""
        try:
            return Subject(self.kind, identifier)
        except InvalidSubject:
            return None


#: The ``subject`` option of each event type that has one, by (topic, version). ``@event_type``
#: fills it in.
topic_subjects: dict[tuple[str, int], TopicSubject] = {}


def has_persons_keys(topic: str) -> bool:
    """Return whether the topic's latest version is encrypted with the keys of persons."""
    versions = {version: each for (name, version), each in topic_subjects.items() if name == topic}
    return bool(versions) and versions[max(versions)].has_own_key


def subject_column(field: Any) -> Any:
    """Return the model field with the id of the person to whom this encrypted field belongs."""
    return field.model._meta.get_field(field.subject[1])


def subject_fields_of(model: type[Model]) -> list[Any]:
    """Return the model's encrypted fields that have the ``subject`` option."""
    return [each for each in model._meta.concrete_fields if _names_subject(each)]


def _names_subject(field: Any) -> bool:
    return hasattr(field, "is_encrypted") and field.subject is not None


@dataclass(slots=True, repr=False, eq=False)
class Owned:
    """A value being saved, paired with its model instance so that its person's key can be found."""

    value: Any
    instance: Model
    may_be_duplicate: bool = False
    """Whether a query must check that the value is unique, because the blind index cannot."""


# Erased values.
#
# A page shows an erased value as a blank, but a handler would file or book that blank. A handler's marker
# therefore refuses to be used. It is no ``str``, which ``json`` and pydantic would write without asking it.

_REFUSED = "the value belongs to an erased person. Test for it with isinstance(value, Erased)."

#: Whether model fields are read as ``ErasedValue``. It is true while a handler or task runs.
refuses_blanks = ContextVar("django_outbox_refuses_blanks", default=False)
#: While a template is rendered, the errors that erased values have raised.
template_refusals: ContextVar[list[SubjectErased] | None] = ContextVar(
    "django_outbox_erased_refusals", default=None
)


class _Marker(Promise):
    #: Whether this marker came from a message's payload rather than from a model field.
    is_from_message = False

    def __repr__(self) -> str:
        return "<erased>"

    def __deepcopy__(self, memo: object) -> _Marker:
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        # A row that a task has cached may be read by a view, and the other way round.
        return type(self) if self.is_from_message else Erased, (), vars(self)

    def _proxy____cast(self) -> NoReturn:
        """Raise ``SubjectErased``, so that this value is not saved in an unencrypted column.

        Django calls this method on lazy objects when it prepares them for a query.
        """
        raise SubjectErased(_REFUSED)


class Erased(_Marker, str, metaclass=ABCMeta):
    """The value that is read in place of an encrypted value of an erased person.

    Test for it with ``isinstance(value, Erased)``. It is read whatever ``ON_ERROR`` says.

    In a handler, a durable or Django task, and the Celery tasks that they call, using it as if it
    were the value raises ``SubjectErased``. Elsewhere it is an empty string, whatever the type of
    the field, so that lists and pages keep working. Forms and the admin show it as "(erased)", and
    refuse a new value.

    You can save it in an encrypted field, which then reads as ``Erased`` too. If it came from the
    payload of a message, that field must have a subject, and it replaces no value of a person who is
    not erased. Saving it anywhere else raises ``SubjectErased``.
    """

    def __new__(cls, *, is_from_message: bool = False) -> Erased:
        """Create the marker for an erased value."""
        # Upcasters get a blank, and ErasedMessage replaces it for the handler.
        if refuses_blanks.get() and not is_from_message:
            return cast("Erased", ErasedValue())
        marker = str.__new__(cls)
        marker.is_from_message = is_from_message
        return marker


class _NoAttribute(SubjectErased, AttributeError):
    """An erased value has no attributes. Django must still be able to ask it with ``hasattr()``."""


#: The attributes that a real value may have. Not even ``getattr()`` with a default may ask for them.
_VALUE_ATTRIBUTES = frozenset(
    name
    for cls in (str, bytes, int, float, Decimal, datetime, timedelta, UUID, dict, list)
    for name in dir(cls)
    if not name.startswith("_")
)


@Erased.register
class ErasedValue(_Marker):
    """An ``Erased`` that raises ``SubjectErased`` when it is used as if it were the value.

    Code that accepts only certain types raises its own error, which ``is_about_erased()`` recognises
    by the name of this class.
    """

    def __init__(self, *, is_from_message: bool = False) -> None:
        self.is_from_message = is_from_message

    def __eq__(self, other: object) -> bool:
        return other is not None and (isinstance(other, Erased) or self._refuse())

    def __hash__(self) -> int:
        self._refuse()

    def __getattr__(self, name: str) -> NoReturn:
        if name in _VALUE_ATTRIBUTES:
            self._refuse()
        raise _NoAttribute(_REFUSED)

    def _refuse(self, *args: object) -> NoReturn:
        error = SubjectErased(_REFUSED)
        if (refusals := template_refusals.get()) is not None:
            refusals.append(error)
        raise error


_USES = """
    str format bytes bool int float complex index len iter contains getitem lt le gt ge
    add radd sub rsub mul rmul truediv rtruediv floordiv rfloordiv mod pow rpow neg pos abs round
"""
for _name in _USES.split():
    setattr(ErasedValue, f"__{_name}__", ErasedValue._refuse)


def is_erased_in_message(value: object) -> bool:
    """Return whether the value is a marker from a payload, which must not replace a living value."""
    return type(value) is not str and isinstance(value, Erased) and value.is_from_message


@contextmanager
def erased_as_blank() -> Iterator[None]:
    """Let a handler or task read erased model fields as a view does, as empty strings.

    Use it as a ``with`` block or a decorator, for example around a report that lists all customers. It
    applies to the rows that are loaded inside the block, and not to the payload of a message.
    """
    token = refuses_blanks.set(False)
    try:
        yield
    finally:
        refuses_blanks.reset(token)
