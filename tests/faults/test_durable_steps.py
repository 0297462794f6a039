"""The result backend, the database or the process fails at each step of a durable call's run."""

from contextlib import suppress
from io import StringIO
from typing import NamedTuple

import pytest
from django.core.management import call_command

from tests.support.databases import on_postgresql
from tests.support.observed import fail_for, is_chosen, open_site, site, wait_until

__all__ = ["open_site", "site"]

BEFORE_THE_EFFECT = ["task_prerun", "storing STARTED", "before_start", "began"]
COMMON = [
    *BEFORE_THE_EFFECT,
    "booked",
    "committed",
    "storing SUCCESS",
    "on_success",
    "task_postrun",
]
STEPS = {
    "alone": COMMON,
    "retry": [*COMMON, "sent the next call", "storing RETRY", "on_retry"],
    "chain": [*COMMON, "sent the next call"],
}


class Case(NamedTuple):
    fault: str
    task: str
    shape: str
    step: str

    @property
    def id(self):
        return f"{self.task}-{self.shape}-{self.step}".replace(" ", "_")

    @property
    def retries(self):
        return int(self.shape == "retry")

    @property
    def may_repeat(self):
        if self.task == "atomic":
            return self.fault != "backend"
        return self.task == "late" and self.fault == "process"

    @property
    def may_die(self):
        if self.fault == "database":  # The task's own query fails.
            return self.task != "atomic" and self.step in BEFORE_THE_EFFECT
        return self.fault == "process" and self.task == "plain"


def send(site, case):
    call = site.call(case.id).plan(case.fault, case.step)
    signature = call.signature(case.task, 7, books=True, retries=case.retries)
    if case.shape == "chain":
        signature |= site.call(f"{case.id}-next").signature()
    signature.delay()


def check_after_the_fault(site, case):
    call = site.call(case.id)
    assert call.steps("fault"), "the call never reached the step"
    repeats = call.runs - len({each["retries"] for each in call.steps("began")})
    assert repeats <= int(case.may_repeat), "the task was repeated"
    if case.may_die and call.statuses == ["dead"]:
        steps = [each["step"] for each in call.steps()]
        assert "began" not in steps[steps.index("fault") :] or call.runs == 1, "it also went on"
        # Celery does not replace a stored success.
        assert call.result[0] in ("FAILURE", "SUCCESS"), "a dead call has no result"
        assert len(call.steps("errback")) <= 1, "the failure was reported twice"
        return
    check_done(site, case)
    if case.fault == "backend" and case.step not in ("task_prerun", "storing STARTED"):
        return  # Celery's tracer could not store the result, and may have reported that.
    assert not call.steps("errback"), "the error callback of a call that is done was called"
    if case.fault != "backend":
        assert not call.steps("storing FAILURE"), "a call that is done had a failed result"
    is_after_commit = case.task == "atomic" and case.step in ("committed", "storing SUCCESS")
    if not (is_after_commit and case.fault == "process" and case.shape != "chain"):
        assert call.result == ("SUCCESS", 7), "the result is missing"


def check_done(site, case):
    call, following = site.call(case.id), site.call(f"{case.id}-next")
    assert call.statuses == ["done"], "the call is not done, or not stored once"
    assert case.retries in call.effects, "the effect is missing"
    if case.task == "atomic":
        assert call.effects == [case.retries], "an atomic task has not had exactly one effect"
    if case.shape == "chain":
        seen = following.statuses, following.runs, following.result
        assert seen == (["done"], 1, ("SUCCESS", 7)), f"the next step has {seen}"


def problems_of(site, cases, check):
    def problems():
        for case in cases:
            try:
                check(site, case)
            except AssertionError as error:
                yield f"{case.id}: {str(error).splitlines()[0]}\n{site.call(case.id).story()}"

    with suppress(AssertionError):  # The problems say more than a failed wait.
        site.settle()
        wait_until(lambda: not any(problems()), "the last results are stored")
        return []
    return list(problems())


@pytest.mark.full_except("process")
@on_postgresql
@pytest.mark.parametrize("fault", ["backend", "database", "process"])
def test_each_call_ends_in_one_state_and_repeats_only_if_its_task_allows_that(site, fault):
    cases = [
        Case(fault, task, shape, step)
        for task in ("plain", "late", "atomic")
        for shape, steps in STEPS.items()
        for step in steps
        if step != "committed" or task == "atomic"
    ]
    cases = [each for each in cases if is_chosen(each.id)]
    site.worker("prefork", 6)
    for case in cases:
        send(site, case)
    fail_for(problems_of(site, cases, check_after_the_fault))
    call_command("outbox_dead_letters", "--requeue", "--all", stdout=StringIO())
    fail_for([f"after a requeue, {each}" for each in problems_of(site, cases, check_done)])
