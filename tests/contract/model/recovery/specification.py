"""What must happen when work is taken back or brought back. This file imports nothing of the product.

1. No action repeats a committed effect, unless the operator asks for that.
2. What the application has withdrawn stays withdrawn, and never stands in for new work.
3. Only a restore undoes a discard.
4. A reason is only a note, so the specification never hears of it.
5. A report is true: a dry run agrees with the action, and what it counts will be attempted.
   Discarding a replay does not hide that the first run has succeeded.
6. The inbox remembers a message for as long as this database can bring the message back.
   A dead letter ends when all of its consumers have handled the message.
7. An inbox that we cannot see may have forgotten an old message.

Each class follows one piece of work, which has the number 0, and those that come later under its key.
A method receives the product's answer to an action, and checks it. If the rules allow two answers,
the product may choose, and is then held to what it has said.
"""

from collections import Counter
from dataclasses import dataclass, field
from typing import NamedTuple

WAITING, DONE, DEAD, DISCARDED = "waiting", "done", "dead", "discarded"
WITHDRAWN, STOPPED, EXPIRED, PRUNED = "withdrawn", "stopped", "expired", "pruned"
TAKEN_BACK = (DISCARDED, STOPPED, WITHDRAWN, PRUNED)
#: What the handler does with number 0. A crash comes after the effect. Later work always succeeds.
SUCCEED, RETRY, FAIL, CRASH = "succeed", "retry", "fail", "crash"
#: The handlers that write to the ledger. Only the first one ever fails.
BOOKS, MAIL = "books", "mail"
#: In days: a countdown or the wait for a retry, a call's ``expires``, and the default retention periods.
DELAY, DEADLINE, KEEPS_DONE, KEEPS_DISCARDED = 2, 4, 7, 30


class Report(NamedTuple):
    """What a command has said."""

    count: int
    preview: str
    """The output of its dry run."""


class Seen(NamedTuple):
    """What can be observed after an action."""

    ledger: Counter
    is_stored: bool
    is_dead: bool
    is_discarded: bool


def expect(answer, *allowed):
    assert answer in allowed, f"the answer is {answer}, and not {' or '.join(map(str, allowed))}"
    return answer


def counted(report, *, must, may=False):
    """Return whether the command has counted the work."""
    return expect(report.count, *([1] if must else [0, 1] if may else [0]))


@dataclass
class Work:
    """The rules that are the same for calls and events."""

    handlers = (BOOKS,)

    state: str = WAITING
    before_discard: str | None = None
    is_due: bool = True
    has_deadline: bool = False
    had_deadline: bool = False
    has_left_outbox: bool = False
    was_attempted: bool = False
    was_cancelled: bool = False
    has_succeeded: bool = False
    age: int = 0
    later: list = field(default_factory=list)
    """The states of the numbers from 1 on."""
    ledger: Counter = field(default_factory=Counter)
    """How often each (handler, number) has had its effect."""

    def is_untried(self, state=WAITING):
        return self.state == state and not self.was_attempted

    def become(self, state):
        self.before_discard = self.state if state == DISCARDED else None
        self.state = state
        self.has_succeeded |= state == DONE

    # The application.

    def send(self, *, is_scheduled=False, has_deadline=False):
        self.is_due = not is_scheduled
        self.has_deadline = self.had_deadline = has_deadline

    def cancel(self, answer):
        if self.state == PRUNED:
            expect(answer, "not_found")
        elif self.was_attempted:
            expect(answer, "too_late")
        elif self.state == EXPIRED:
            expect(answer, "cancelled", "too_late")
        else:
            expect(answer, "cancelled")
        if answer == "cancelled":
            self._withdraw()

    def _withdraw(self):
        self.was_cancelled |= self.state != WITHDRAWN
        self.become(WITHDRAWN)

    def unique(self, answer):
        # Work that would expire first cannot stand in for the new one.
        if self.later or not self.had_deadline:
            self._use_key(answer, "dropped")
        elif self.has_deadline:
            self._use_key(answer, "replaced")
        else:
            self._use_key(answer, "dropped", "replaced")

    def replace(self, answer):
        self._use_key(answer, "replaced")

    def _use_key(self, answer, *if_waiting):
        if self.later[-1] == WAITING if self.later else self.is_untried():
            expect(answer, *if_waiting)
        elif not self.later and self.is_untried(DISCARDED):
            expect(answer, "new")
            self._withdraw()  # Both would run otherwise, after a restore.
        else:
            expect(answer, "new", "too_late")
        if answer == "replaced" and self.later:
            self.later[-1] = WITHDRAWN
        elif answer == "replaced":
            self._withdraw()
        if answer != "dropped":
            self.later.append(WAITING)

    # Processes and time.

    def publish(self):
        self.has_left_outbox |= self.state == WAITING and self.is_due

    def work(self, behaviour):
        self.publish()
        if self.state == WAITING and self.is_due:
            self.attempt(behaviour)
        for number, state in enumerate(self.later, 1):
            if state == WAITING:
                self.later[number - 1] = DONE
                self.ledger.update((each, number) for each in self.handlers)

    def attempt(self, behaviour):
        self.was_attempted = True
        self.is_due = behaviour != RETRY
        self.become({SUCCEED: DONE, RETRY: WAITING}.get(behaviour, DEAD))
        if behaviour in (SUCCEED, CRASH):
            self.ledger[BOOKS, 0] += 1

    def wait(self, days):
        self.age += days
        self.is_due |= days > DELAY

    def prune(self, is_stored):
        if not is_stored and self.state != PRUNED:
            assert self.state not in (WAITING, DEAD), f"it was pruned while {self.state}"
            assert self.age > self.retention(), f"it was pruned early while {self.state}"
            self.become(PRUNED)

    def retention(self):
        return KEEPS_DONE if self.has_succeeded else KEEPS_DISCARDED

    # Operators.

    def discard(self, report):
        if counted(report, must=self.state in (WAITING, DEAD)):
            self.become(DONE if self.has_succeeded else DISCARDED)

    def requeue(self, report, *, by_id=False):
        if counted(report, must=self.state == DEAD):
            self.start_again()

    def restore(self, report):
        if counted(report, must=self.state == DISCARDED):
            self.undo_discard()

    def undo_discard(self):
        if self.before_discard == WAITING:
            self.become(WAITING)
        else:
            self.start_again()

    def start_again(self):
        self.become(WAITING)
        self.is_due = True
        self.has_deadline = False

    def stop(self):
        self.become(STOPPED)

    def force(self, report):
        """A forced replay to one consumer asks for a repeat of whatever has ended, unless it was taken back."""
        if self.state == WAITING:
            counted(report, must=False, may=self.has_left_outbox)
        elif counted(report, must=self.has_left_outbox and self.state not in TAKEN_BACK):
            self.start_again()

    # What holds after each action.

    def compare(self, seen):
        extra, missing = seen.ledger - self.ledger, self.ledger - seen.ledger
        assert not extra, f"{sorted(extra)} took effect once too often"
        assert not missing, f"{sorted(missing)} did not take effect"
        assert seen.is_stored == (self.state != PRUNED), f"it was deleted while {self.state}"
        assert seen.is_dead == self.is_dead(), f"it is {'not ' * self.is_dead()}listed as dead"
        assert not (seen.is_discarded and self.state == DONE), "its success is shown as a discard"

    def is_dead(self):
        return self.state == DEAD


@dataclass
class Call(Work):
    """The call of a durable task, which has no inbox."""

    is_revoked: bool = False
    """Whether it was revoked while it was dead."""

    def revoke(self):
        if self.state in (WAITING, DISCARDED, STOPPED, EXPIRED):
            self.become(WITHDRAWN)
        self.is_revoked |= self.state == DEAD

    def attempt(self, behaviour):
        if self.has_deadline and self.age > DEADLINE:
            self.become(EXPIRED)
        else:
            super().attempt(behaviour)

    def discard(self, report):
        if self.state == WITHDRAWN:  # A revoked call waits until a worker has announced that.
            counted(report, must=False, may=not self.was_cancelled)
        else:
            super().discard(report)
        if self.is_revoked and self.state == DISCARDED:
            self.become(WITHDRAWN)

    def requeue(self, report, *, by_id=False):
        if self.is_revoked and self.state == DEAD and not by_id:
            self._only_with_warning(report)
        else:
            super().requeue(report)

    def replay(self, report, *, by_id=False):
        counted(report, must=False)

    def force(self, report):
        if self.is_revoked and self.state == DEAD:
            self._only_with_warning(report)
        else:
            super().force(report)

    def _only_with_warning(self, report):
        if counted(report, must=False, may="revoked" in report.preview):
            self.start_again()

    def start_again(self):
        super().start_again()
        self.is_revoked = False


@dataclass
class Delivered(Work):
    """An event for a consumer on the database transport."""

    is_in_inbox: bool = False

    def attempt(self, behaviour):
        if self.is_in_inbox:
            self.become(DONE)
        else:
            super().attempt(behaviour)
            self.is_in_inbox = self.state == DONE

    def discard(self, report):
        super().discard(report)
        self.is_in_inbox |= self.state == DONE  # Nobody asks for a repeat any more.

    def replay(self, report, *, by_id=False):
        """The message is published again, which reaches the consumer unless an operator has kept it away."""
        may = self.state == WAITING and self.has_left_outbox
        if counted(report, must=self.state in (DONE, DEAD), may=may):
            self.was_attempted = True  # A message that was published twice cannot be cancelled.
            if self.state != WAITING:
                self.start_again()

    def force(self, report):
        self.was_attempted |= bool(report.count) and self.state != WAITING  # As after any replay.
        super().force(report)
        self.is_in_inbox &= not report.count


@dataclass
class Exported(Work):
    """An event for another service. The ledger counts how often it is sent."""

    def replay(self, report, *, by_id=False):
        if counted(report, must=self.state == DONE and (by_id or self.age < KEEPS_DONE)):
            self.start_again()


@dataclass
class Queued(Work):
    """An event for two consumers of one queue on a broker. ``state`` is that of its outbox message."""

    handlers = (BOOKS, MAIL)

    is_in_queue: bool = False
    has_dead_letter: bool = False
    was_discarded: bool = False
    """Whether the last change of a dead letter was its discard."""

    def attempt(self, behaviour):
        self.was_attempted = self.is_in_queue = True
        self.become(DONE)

    def work(self, behaviour):
        super().work(behaviour)
        self.consume(behaviour)

    def consume(self, behaviour):
        if self.is_in_queue:
            self.is_in_queue = False
            self.ledger[MAIL, 0] = 1
            if behaviour == SUCCEED:
                self.ledger[BOOKS, 0] = 1
            self.has_dead_letter = not self.ledger[BOOKS, 0]

    def replay(self, report, *, by_id=False):
        is_kept_away = self.was_discarded and not self.ledger[BOOKS, 0]
        is_published = self.state == DONE and not is_kept_away
        if counted(report, must=is_published and self.age < KEEPS_DONE, may=is_published):
            self.start_again()

    def requeue_dead_letter(self, report):
        self.is_in_queue |= self.has_dead_letter
        self.was_discarded &= not self.has_dead_letter
        self._end_dead_letter(report)

    def discard_dead_letter(self, report):
        self.was_discarded |= self.has_dead_letter
        self._end_dead_letter(report)

    def _end_dead_letter(self, report):
        expect(report.count > 0, self.has_dead_letter)  # Each copy that has failed may have a row.
        self.has_dead_letter = False

    def is_dead(self):
        return self.has_dead_letter
