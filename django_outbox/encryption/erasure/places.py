"""The interface through which a store of personal data takes part in erasures and exports."""

from __future__ import annotations

from collections.abc import Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Protocol, runtime_checkable

from django_outbox.encryption.subjects import Subject

#: The e-mail addresses that the running erasure has read, by tenant and person. It makes a dry run
#: before it calls its receivers, which may delete the rows that have them.
found_addresses: ContextVar[dict[tuple[str, Subject], set[str]]] = ContextVar(
    "django_outbox_erasure_addresses"
)


@dataclass(frozen=True, slots=True)
class Person:
    """The identity and key ids of the person whose data is being erased or exported.

    It is passed to ``erase()`` and ``export()`` of each store of personal data (``Place``). Those
    methods run with the person's tenant active.
    """

    subject: Subject
    tenant: str
    #: The alias of the database that holds the person's keys.
    using: str
    key_ids: frozenset[str]
    #: Whether to also erase data that only has the person's id and uses none of ``key_ids``. It is
    #: false when an old erasure is repeated for a person who has since got a new key from
    #: ``begin_anew()``.
    is_current: bool = True
    #: Whether an earlier erasure is being repeated, for example after a restore. Values of other
    #: persons that use one of ``key_ids`` are then re-encrypted, instead of causing a refusal.
    is_erased: bool = False


@dataclass(slots=True)
class Erasure:
    """The result of ``erase()``. It contains no personal values."""

    subject: Subject
    dry_run: bool = False
    #: Whether the person had a key. False if they were unknown, or had already been erased.
    had_key: bool = False
    #: The number of erased values or messages, by the name of the column or other store.
    erased: dict[str, int] = field(default_factory=dict)
    #: The names of stores that may still hold the person's data, such as backups, each with an
    #: explanation.
    not_reached: dict[str, str] = field(default_factory=dict)
    #: Whether the erasure was written to the erasure journal, so that it survives a restore. This
    #: becomes true only after the commit.
    is_journalled: bool = False
    #: The fields that hold text and are not encrypted with the person's key, in rows that refer to
    #: the person, such as ``{"account.EmailAddress": ["email"]}``. ``not_reached`` names these
    #: models too. A dry run includes the fields that your receivers would clear.
    uncovered: dict[str, list[str]] = field(default_factory=dict)
    #: The topics of the event types that have personal fields but no ``subject``, so that no erasure
    #: reaches their messages. ``not_reached`` names these topics too.
    uncovered_events: list[str] = field(default_factory=list)


class Place(Protocol):
    """The interface of a store of personal data that takes part in erasures and exports.

    Examples are the encrypted columns of models, and the outbox. Add your own with
    ``register_place()``.
    """

    def erase(self, person: Person, report: Erasure) -> None:
        """Remove the person's data in the open transaction, and add what was found to the report.

        Change nothing if ``report.dry_run`` is true. The method may be called again later.
        """
        ...

    def export(self, person: Person) -> Mapping[str, list[Any]]:
        """Return the person's records in plaintext, by the name of their table."""
        ...


@runtime_checkable
class PartlySearched(Protocol):
    """A ``Place`` that has records of which it cannot tell whom they are about."""

    def not_searched(self) -> list[str]:
        """Return the names under which an export lists these records as not searched."""
        ...
