"""The table of what each action may do with work in each stage.

Whatever counts, offers or makes a change asks ``may()`` or ``allows()``. A caller may narrow the
answer, for example to what an operator has selected, but never widens it. A test compares the table
with its copy in docs/reference/recovery.md.
"""

from __future__ import annotations

from enum import StrEnum, auto
from typing import Final

from django.db.models import Q

from django_outbox.deliveries.recovery.stages import (
    NEVER_ATTEMPTED,
    Stage,
    Table,
    Work,
    in_stage,
    stage_of,
)


class Verb(StrEnum):
    """An action of the application or of an operator. These are the columns of the table."""

    CANCEL = auto()
    """``cancel()`` withdraws the work. So does a newer message that takes over its key."""
    UNIQUE = auto()
    """The work stands in for a newer message with the same ``Unique`` key."""
    REVOKE = auto()
    STOP = auto()
    DISCARD = auto()
    RESTORE = auto()
    REQUEUE = auto()
    REPLAY = auto()
    """A replay to all consumers."""
    REPLAY_ONE = auto()
    """A replay to one consumer, which the operator has named."""
    RESEND = auto()
    """A replay to a webhook endpoint. No action renews a delivery that this one would not."""


class Rule(StrEnum):
    """Whether an action applies to the work in a stage."""

    YES = "yes"
    NO = "-"
    IF_UNTRIED = "untried"
    """Only if the work has never been attempted."""
    WARNS = "warns"
    """Commands warn and include the work. The admin asks."""
    IF_NAMED = "named"
    """Commands include the work only if they are given its id. The admin asks."""


_TABLE: Final = """
                       cancel   unique  revoke  stop  discard  restore  requeue  replay  replay_one  resend
untried                yes      yes     yes     yes   yes      -        yes      -       -           -
tried                  -        -       yes     yes   yes      -        yes      -       -           -
running                -        -       yes     yes   -        -        -        -       -           -
done                   -        -       -       -     -        -        -        yes     yes         yes
dead                   -        -       yes     -     yes      -        yes      yes     yes         yes
interrupted            -        -       yes     -     yes      -        warns    yes     yes         yes
revoked                -        -       -       -     yes      -        named    -       named       named
placeholder            -        -       -       -     yes      -        -        -       -           -
discarded              untried  -       yes     -     -        yes      -        -       -           yes
discarded_interrupted  -        -       yes     -     -        warns    -        -       -           yes
stopped                untried  -       yes     -     -        -        -        -       named       yes
expired                -        -       yes     -     -        -        -        -       yes         yes
withdrawn              untried  -       -       yes   yes      -        -        -       -           -
"""
_VERBS, *_ROWS = (line.split() for line in _TABLE.strip().splitlines())
RULES: Final = {
    (Stage(stage), Verb(verb)): Rule(cell)
    for stage, *cells in _ROWS
    for verb, cell in zip(_VERBS, cells, strict=True)
}


def stages_with(verb: Verb, *rules: Rule) -> list[Stage]:
    """Return the stages in which the action has one of these rules."""
    return [stage for stage in Stage if RULES[stage, verb] in rules]


def may(verb: Verb, table: Table) -> Q:
    """Return a filter for the rows that the action may change, including those that ``ruled()`` finds."""
    found = ruled(verb, table, Rule.YES, Rule.WARNS, Rule.IF_NAMED)
    if stages_with(verb, Rule.IF_UNTRIED):
        found |= ruled(verb, table, Rule.IF_UNTRIED) & NEVER_ATTEMPTED[table].where
    return found


def ruled(verb: Verb, table: Table, *rules: Rule) -> Q:
    """Return a filter for the rows for which the action has one of these rules, such as ``WARNS``."""
    return in_stage(table, *stages_with(verb, *rules))


def allows(verb: Verb, work: Work) -> bool:
    """Return whether ``may()`` would find this message or delivery."""
    rule = RULES[stage_of(work), verb]
    if rule is Rule.IF_UNTRIED:
        return NEVER_ATTEMPTED[work.table].holds(work)
    return rule is not Rule.NO
