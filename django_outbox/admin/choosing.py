"""The rows that an operator chooses for a bulk action, from the list to the confirmation.

An action on a whole list must not change rows that joined the list after the operator had seen the
confirmation page. That page therefore posts back what it has counted.
"""

from __future__ import annotations

import zlib
from base64 import b64decode, b64encode
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from itertools import accumulate, chain, pairwise
from typing import Any, Final, Self

from django import forms
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.core.exceptions import BadRequest
from django.db.models import Max, QuerySet
from django.http import QueryDict
from django.utils.translation import gettext_lazy

from django_outbox.databases import outbox_alias
from django_outbox.databases.clock import as_utc, read_clock

#: The maximum number of rows that can be selected with checkboxes.
CHOSEN: Final = 1_000
#: The most ids of counted rows that a confirmation form posts back as a plain list. More are packed.
REMEMBERED: Final = 10_000
#: The most bytes to which packed ids may expand.
_UNPACKED: Final = 100_000_000
#: The maximum number of messages that a confirmation page names.
NAMED: Final = 20


class ReasonForm(forms.Form):
    """A form that asks for the reason for an action. The reason is stored in the audit log."""

    reason = forms.CharField(
        label=gettext_lazy("Reason"),
        max_length=500,
        help_text=gettext_lazy(
            "Other operators see the reason in the audit log. Do not include personal data."
        ),
        widget=forms.TextInput(attrs={"class": "vTextField", "autocomplete": "off"}),
    )


@dataclass(frozen=True, slots=True)
class Choice:
    """The rows with ``ids``, or else a whole list, which a subclass describes."""

    ids: tuple[int, ...] = ()
    last: int | None = None
    """The highest id when the confirmation page was shown, or None if it has not been shown yet."""
    total: int = 0
    """The number of rows for the progress bar, or 0 if the page has not counted all of them."""
    counted: tuple[int, ...] = ()
    """The ids that the confirmation page counted, unless there were too many."""
    packed: str = ""
    """Those ids as ``pack()`` returns them, if there were too many for a query."""

    @classmethod
    def posted(cls, form: QueryDict, *, is_whole_list: bool, **described: Any) -> Self:
        """Parse the posted form. Raise ``BadRequest`` for input that no admin page would send."""
        # The counted ids share one field, because Django limits the number of fields in a request.
        counted = str(form["counted"]).split(",") if form.get("counted") else []
        if len(counted) > REMEMBERED:
            raise BadRequest("The list of counted messages is too long.")
        packed = str(form.get("packed", ""))
        unpack(packed)
        return cls(
            () if is_whole_list else chosen_ids(form),
            row_id(form["up_to"]) if form.get("up_to") else None,
            row_id(form.get("total") or 0),
            tuple(map(row_id, counted)),
            packed,
            **described,
        )

    def fields(self) -> Iterator[tuple[str, str]]:
        """Yield the hidden inputs (name, value) from which ``posted()`` restores this object."""
        yield from ((ACTION_CHECKBOX_NAME, str(each)) for each in self.ids)
        yield "up_to", "" if self.last is None else str(self.last)
        yield "total", str(self.total)
        yield "counted", ",".join(map(str, self.counted))
        yield "packed", self.packed

    def limited(self, table: QuerySet[Any]) -> Self:
        """Return the choice with ``last`` set, which leaves out the rows that are added from now on."""
        if self.last is not None:
            return self
        return replace(self, last=table.aggregate(last=Max("id"))["last"] or 0)

    def remembering(self, found: Sequence[int]) -> Self:
        """Return the choice with the ids that the confirmation page has counted."""
        total = 0 if self.ids else len(found)
        if len(found) > REMEMBERED:
            return replace(self, total=total, packed=pack(found))
        if not found:
            return replace(self, total=total)
        return replace(self, total=total, counted=tuple(found), packed="")

    def plan(self) -> dict[str, Any]:
        """Return the part of a bulk action's plan that is the same for every kind of row."""
        return {"last": self.last, "total": len(self.ids) or self.total, "packed": self.packed}


def pack(ids: Iterable[int]) -> str:
    """Compress the gaps between these ids, so that a million of them fit into a form."""
    gaps = (later - earlier for earlier, later in pairwise(chain([0], sorted(ids))))
    return b64encode(zlib.compress(" ".join(map(str, gaps)).encode())).decode()


def unpack(packed: str) -> frozenset[int]:
    """Undo ``pack()``, or raise ``BadRequest``. An empty text has no ids."""
    if not packed:
        return frozenset()
    reader = zlib.decompressobj()
    try:
        gaps = reader.decompress(b64decode(packed), _UNPACKED).split()
        if reader.eof:
            return frozenset(accumulate(map(int, gaps)))
    except ValueError, zlib.error:
        pass
    raise BadRequest("The list of counted messages is damaged.")


def chosen_ids(form: QueryDict) -> tuple[int, ...]:
    """Return the primary keys of the rows whose checkboxes were ticked in the posted form.

    Raise ``BadRequest`` if there are none, if there are more than ``CHOSEN``, or if one is invalid.
    """
    ids = tuple(map(row_id, form.getlist(ACTION_CHECKBOX_NAME)))
    if not 0 < len(ids) <= CHOSEN:
        raise BadRequest(f"Select between 1 and {CHOSEN} rows.")
    return ids


def shown_at_in(form: QueryDict) -> str:
    """Return when the confirmation page was shown, or the current time. Raise ``BadRequest`` if invalid."""
    try:
        shown = form.get("shown_at")
        at = as_utc(datetime.fromisoformat(shown)) if shown else read_clock(outbox_alias())
    except ValueError, OverflowError:
        raise BadRequest("The time at which the page was shown is not valid.") from None
    return at.isoformat()


def row_id(text: object) -> int:
    """Parse a posted primary key or count, or raise ``BadRequest``."""
    try:
        number = int(str(text))
    except ValueError:
        raise BadRequest("The row id is not a number.") from None
    if not 0 <= number < 2**63:
        raise BadRequest("The row id is out of range.")
    return number
