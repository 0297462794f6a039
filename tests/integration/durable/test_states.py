"""A call or an event has one state, by which the admin and the commands show and select it."""

import pytest
from django.core.management import CommandError
from django.utils import timezone

from django_outbox.admin import deliveries
from django_outbox.admin.badges import shown_state
from django_outbox.contrib.celery import cancel_task
from django_outbox.models import Delivery, Destination
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.messages import search
from django_outbox.operations.messages.outcomes import OUTCOMES
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.relay.loop import Relay
from tests.integration.admin.conftest import LIST, browse, hidden, make, to_the_end
from tests.support.databases import on_every_database
from tests.support.durable_shop import book, booked
from tests.support.stored_calls import HOUR, delivered, in_outbox, run, running, worker

__all__ = ["browse"]
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("durable")]
TASK = f"{LIST}consumers/task/?name=shop.mail"


@pytest.fixture
def operator(browse):
    return browse("view", "requeue", "discard")


@pytest.fixture
def calls(durable):
    """Calls of one task by their state, in both tables."""
    later = timezone.now() + HOUR
    return {
        "ready": delivered(ordering_key=1) + in_outbox(),
        "scheduled": delivered(available_at=later) + in_outbox(available_at=later),
        "paused": in_outbox(is_paused=True),
        "retrying": delivered(
            available_at=later, attempts=1, last_cause="raised", last_attempted_at=timezone.now()
        ),
        "blocked": delivered(status="blocked", ordering_key=1),
        "in_flight": delivered(**running()),
        "dead": delivered(status="dead", last_error="KeyError"),
        "handled": delivered(status="done"),
        "expired": delivered(status="discarded", last_cause="expired"),
        "stopped": delivered(status="discarded", last_cause="stopped"),
        "discarded": in_outbox(status="discarded", last_cause="cancelled"),
    }


def listed(client, query=""):
    """Return the state that the list shows for each message."""
    rows = client.get(f"{LIST}?{query}").context["cl"].result_list
    return {each: shown_state(each).value for each in rows}


def act(client, path, form, **answers):
    """Confirm an action, and return what its confirmation has counted."""
    asked = client.post(LIST + path, form)
    form = hidden(asked) | {"reason": "why", **answers}
    to_the_end(client, client.post(LIST + path, form, follow=True))
    return asked.context["preview"]


@on_every_database
@pytest.mark.parametrize("at_once", [1, 1000])
def test_each_tab_lists_the_messages_that_have_its_badge(operator, calls, monkeypatch, at_once):
    monkeypatch.setattr(search, "AT_ONCE", at_once)
    monkeypatch.setattr(search, "CANDIDATES_PER_QUERY", 2)
    calls["published"] = [make("published")]
    calls["unknown"] = in_outbox(status="published", published_at=timezone.now())
    states = {each: state for state, own in calls.items() for each in own}
    assert listed(operator) == states
    for tab in OUTCOMES:
        names = ("discarded", "expired", "stopped") if tab == "discarded" else tab.parts
        expected = {each: state for each, state in states.items() if state in names}
        assert listed(operator, f"state={tab}") == expected
    assert list(listed(operator, "error=keyerror")) == calls["dead"]
    assert not listed(operator, "state=dead&outbox=1")
    for each, state in states.items():
        assert f'outbox-{state}"' in operator.get(f"{LIST}{each.pk}/change/").context["badge"]


@on_every_database
def test_the_calls_of_a_paused_consumer_are_paused(operator):
    [call] = delivered()
    run("outbox_pause", "--consumer", "celery-tasks", "--reason", "upgrade")
    assert listed(operator, "state=paused") == {call: "paused"}


@on_every_database
def test_an_exception_in_throws_is_not_shown_as_a_success(durable, operator):
    divisors = [1, 0]
    durable.task("shop.mail", throws=(ZeroDivisionError,))(lambda: 1 / divisors.pop()).delay()
    durable.work()
    [(call, state)] = listed(operator, "state=handled").items()
    assert state == "expected"
    for page in (LIST, f"{LIST}{call.pk}/change/", f"{TASK}&state=done"):
        assert b"ZeroDivisionError" in operator.get(page).content, page

    run("outbox_replay", "--consumer=celery-tasks", "--force", f"--id={call.message_id}")
    durable.later()
    assert (divisors, listed(operator)) == ([], {call: "handled"})


def test_a_task_lists_its_calls_of_both_tables(operator, monkeypatch):
    monkeypatch.setattr(deliveries, "PER_PAGE", 2)
    own = delivered(number=3) + in_outbox(number=4)
    pages = [operator.get(f"{TASK}&state=due&page={it}").context for it in (1, 2, 3, 4)]
    assert [line["event"] for page in pages for line in page["lines"]] == own
    assert [page["next_page"] for page in pages] == [2, 3, 4, 0]
    assert act(operator, "act/discard/", {"filters": pages[0]["message_filters"]}).number == 7
    assert set(listed(operator).values()) == {"discarded"}


def test_requeue_selected_changes_only_the_failed_calls(operator, calls):
    before = listed(operator)
    assert act(operator, "act/requeue/", {"_selected_action": [it.pk for it in before]}).number == 2
    assert listed(operator) == before | dict.fromkeys(calls["dead"] + calls["retrying"], "ready")


@pytest.mark.parametrize("is_ticked", [True, False])
def test_discarding_a_dead_event_leaves_it_to_its_other_consumers(operator, is_ticked):
    event = make("published")
    for name in ("dead", "pending"):
        to = Destination.objects.create(name=name)
        Delivery.objects.create(destination=to, message_id=event.message_id, status=name)
    form = {"_selected_action": event.pk} if is_ticked else {"filters": "state=dead"}
    assert act(operator, "act/discard/", form).number == 1
    assert [each.status for each in Delivery.objects.order_by("id")] == ["discarded", "pending"]


@on_every_database
@pytest.mark.parametrize("way", ["admin", "command"])
def test_a_backlog_is_discarded_and_restored(operator, calls, way):
    Delivery.objects.running().delete()
    others = delivered("shop.mail.other") + in_outbox("shop.mail.other")
    before, task = listed(operator), ["--task", "shop.mail"]
    if way == "admin":
        form = {"filters": operator.get(TASK).context["backlog_filters"]}
        assert act(operator, "act/discard/", form).number == 7
    else:
        assert " 7 calls" in run("outbox_discard", *task, "--status", "pending", "--dry-run")
        assert " 7 calls" in run("outbox_discard", *task, "--status", "pending")
    assert set(listed(operator, "state=waiting")) == set(others)
    if way == "admin":
        form = {"filters": operator.get(f"{TASK}&state=discarded").context["message_filters"]}
        assert act(operator, "act/restore/", form).number == 7
    else:
        assert " 7 calls" in run("outbox_requeue", *task, "--status", "discarded")
    assert listed(operator) == before | dict.fromkeys(calls["paused"], "ready")


@pytest.mark.parametrize("which", ["--all", "--task=shop.mail"])
def test_a_consumers_discard_leaves_the_calls_in_the_outbox_and_counts_them(operator, which):
    due = delivered()
    in_outbox(number=2, available_at=timezone.now() + HOUR)
    in_outbox(is_paused=True)
    said = run("outbox_discard", "--consumer=celery-tasks", "--status=pending", which)
    assert "not included: 3 messages in the outbox" in said
    assert "Discarded 1 delivery" in said
    assert list(listed(operator, "state=discarded")) == due
    run("outbox_discard", "--task=shop.mail", "--status=pending")
    assert " 4 calls" in run(
        "outbox_requeue", "--consumer=celery-tasks", "--status=discarded", which
    )


def test_one_discard_is_undone_and_no_call_runs_twice(durable):
    pay = durable.task("shop.pay")(lambda amount: book(amount))
    pay.delay(1)
    durable.work()
    for amount, reason in [(2, "fraud"), (3, "mistake")]:
        pay.apply_async([amount], countdown=60 if amount == 2 else None)
        run("outbox_discard", "--task", "shop.pay", "--status", "pending", "--reason", reason)
    durable.later()
    assert booked() == [1]
    run("outbox_requeue", "--task", "shop.pay", "--status", "discarded", "--error", "mistake")
    durable.later()
    assert booked() == [1, 3]


@on_every_database
def test_a_reason_restores_only_the_calls_that_were_last_discarded_for_it(operator):
    def discard(reason):
        run("outbox_discard", "--task=shop.mail", "--status=pending", "--reason", reason)

    def restore(reason):
        run("outbox_requeue", "--task=shop.mail", "--status=discarded", "--error", reason)
        return set(listed(operator, "state=waiting"))

    for reason in ("OPS-12", "DEVOPS-1", "OPS-1.2", "DEV-OPS-1", "wrong price (tickets/OPS-1)"):
        own = delivered() + in_outbox()
        discard(reason)
    assert restore("ops-1") == set(own)
    discard("fraud")
    assert not restore("price (tickets/OPS-1)")
    failed = delivered(status="discarded", last_error="KeyError in a.py", discard_reason="later")
    assert restore("KeyError") == set(failed)


@pytest.mark.parametrize(("status", "state"), [("dead", "dead"), ("pending", "retrying")])
def test_an_event_that_fails_at_a_webhook_endpoint_is_not_green(operator, status, state):
    event, to = make("published"), Destination.objects.create(kind="webhook", name="1")
    failure = {"status": status, "attempts": 1, "last_error": "only for some"}
    Delivery.objects.create(destination=to, message_id=event.message_id, **failure)
    assert listed(operator) == {event: state}
    assert "only for some" not in operator.get(LIST).text
    asked = operator.post(f"{LIST}act/requeue/", {"_selected_action": event.pk})
    assert "Such failures in this selection: 1." in asked.text


@pytest.mark.parametrize("cause", ["", "service_down", "unhandled"])
def test_a_restored_call_keeps_its_expiry_and_its_revoke(durable, cause):
    pay = durable.task("shop.pay")(lambda amount: book(amount))
    pay.apply_async([1], expires=-1)
    pay.delay(2).revoke()
    pay.delay(3)
    Relay().drain()
    Delivery.objects.update(last_cause=cause)
    run("outbox_discard", "--task", "shop.pay", "--status", "pending")
    assert Delivery.objects.discarded().count() == 3
    durable.shop.take()
    run("outbox_requeue", "--task", "shop.pay", "--status", "discarded")
    durable.later()
    assert booked() == [3]


@on_every_database
def test_a_call_that_is_cancelled_after_its_discard_is_not_restored(durable):
    pay = durable.task("shop.pay")(lambda amount: book(amount))
    with_delivery, due = pay.delay(1), pay.delay(5)
    Relay().drain()
    revoked, cancelled, _ = (pay.delay(amount) for amount in (2, 3, 4))
    run("outbox_discard", "--task=shop.pay", "--status=pending", "--reason=mistake")
    durable.app.control.revoke([with_delivery.id, revoked.id])
    assert all(cancel_task(each.id) for each in (cancelled, due, due))
    assert "Requeued 1 " in run("outbox_requeue", "--task=shop.pay", "--status=discarded")
    durable.later()
    assert booked() == [4]


@on_every_database
def test_a_restore_does_not_undo_the_revoke_of_a_retry(durable):
    @durable.task("shop.pay", bind=True)
    def pay(self, amount):
        book(amount)
        raise self.retry(countdown=3600)

    revoked, _ = pay.delay(1), pay.delay(2)
    durable.work()
    revoked.revoke()
    run("outbox_discard", "--task=shop.pay", "--status=pending")
    assert "Requeued 1 " in run("outbox_requeue", "--task=shop.pay", "--status=discarded")
    assert Delivery.objects.discarded().get().last_cause == "stopped"


@on_every_database
def test_a_restored_retry_continues_and_a_restored_dead_call_starts_again(durable):
    @durable.task("shop.pay", bind=True, max_retries=1)
    def pay(self):
        book(self.request.retries)
        raise self.retry(countdown=3600)

    def discard_and_restore(status):
        run("outbox_discard", "--task=shop.pay", "--status", status)
        assert "Requeued 1 " in run("outbox_requeue", "--task=shop.pay", "--status=discarded")

    pay.delay()
    durable.work()
    columns = Delivery.objects.values_list("status", "available_at", "attempts", "requeues")
    before = columns.get()
    discard_and_restore("pending")
    assert columns.get() == before
    durable.later()
    discard_and_restore("dead")
    durable.later()
    assert booked() == [0, 1, 0]


@on_every_database
def test_a_restore_leaves_out_a_call_whose_crash_nobody_had_noticed(operator):
    delivered(**running() | {"lease_expires_at": timezone.now() - HOUR})
    delivered(was_interrupted=True, attempts=1, started_at=timezone.now())
    waiting = delivered()
    assert " 3 calls" in run("outbox_discard", "--task=shop.mail", "--status=pending")
    act(operator, "act/restore/", {"filters": "state=discarded"})
    assert list(listed(operator, "state=waiting")) == waiting


@on_every_database
@pytest.mark.parametrize("reason", ["Cancelled by the application", "replaced by message 7"])
def test_no_reason_makes_a_discard_final(reason):
    delivered()
    in_outbox()
    run("outbox_discard", "--task=shop.mail", "--status=pending", "--reason", reason)
    said = run("outbox_requeue", "--task=shop.mail", "--status=discarded", "--error", reason)
    assert "Requeued 2 calls" in said


@on_every_database
def test_an_id_selects_a_call_in_either_table(operator, calls):
    [dead], before = calls["dead"], listed(operator)
    run("outbox_requeue", f"--id={dead.message_id}")
    run(
        "outbox_discard",
        "--status=pending",
        *(f"--id={it.message_id}" for it in calls["scheduled"]),
    )
    changed = {dead: "ready"} | dict.fromkeys(calls["scheduled"], "discarded")
    assert listed(operator) == before | changed


def test_a_django_task_without_a_worker_shares_its_consumers_problem():
    to, call = Destination.objects.create(name="django-tasks"), make("published")
    waiting = {"topic": "django-task.default.shop.pay", "available_at": timezone.now() - HOUR}
    Delivery.objects.create(destination=to, message_id=call.message_id, queue="default", **waiting)
    found = {each.code: each.affected_tasks for each in diagnose(collect_status())}
    assert found["no_consumer"] == ("shop.pay",)


def test_the_problems_of_django_tasks_name_the_worst_task():
    to, now = Destination.objects.create(name="django-tasks"), timezone.now()
    due = {"available_at": now - HOUR}
    dead = {"status": "dead", "attempts": 1, "last_cause": "raised", "last_attempted_at": now}
    for task, columns in [*[("mail", due), ("pay", dead)] * 2, ("pay", due), ("mail", dead)]:
        call = {"message_id": make("published").message_id, "queue": "default", **columns}
        Delivery.objects.create(destination=to, topic=f"django-task.default.shop.{task}", **call)
    worker("one", "celery", consumer="django-tasks", streak=3)
    found = {each.code: each.summary for each in diagnose(collect_status())}
    assert "'shop.mail' has the most due" in found["consumer_behind"]
    assert "'shop.pay' has the most failed" in found["consumer_failing"]


def test_restoring_must_be_asked_for_and_permitted(browse):
    with pytest.raises(CommandError, match="--status discarded"):
        run("outbox_requeue", "--all", "--status", "dead", "--status", "discarded")
    answer = browse("view", "discard").post(f"{LIST}act/restore/", {"filters": "state=discarded"})
    assert answer.status_code == 403


@pytest.mark.parametrize("status", ["dead", "discarded"])
@pytest.mark.parametrize("page", ["task", "tab", "ticked"])
@pytest.mark.parametrize(("failed", "is_asked", "left"), [(3, "", 1), (3, "1", 0), (0, "", 0)])
def test_a_mixed_requeue_leaves_out_interrupted_calls(
    operator, status, page, failed, is_asked, left
):
    own = delivered(status=status, last_cause="crashed")
    own += delivered(number=failed, status=status, last_cause="raised")
    path = "act/requeue/" if status == "dead" else "act/restore/"
    path, form = {
        "task": (
            "deliveries/requeue/",
            {"kind": "task", "name": "shop.mail", "state": status, "everything": 1},
        ),
        "tab": (path, {"filters": f"state={status}"}),
        "ticked": (path, {"_selected_action": [each.pk for each in own]}),
    }[page]
    seen = act(operator, path, form, **({"with_interrupted": "1"} if is_asked else {}))
    assert (seen.number, seen.interrupted) == (failed or 1, 1)
    assert [it.last_cause for it in Delivery.objects.filter(status=status)] == ["crashed"] * left


@pytest.mark.parametrize("command", ["outbox_requeue", "outbox_dead_letters --requeue"])
def test_the_commands_count_interrupted_calls(command):
    delivered(number=2, status="dead", last_cause="crashed")
    delivered(status="dead", last_cause="raised")
    assert "selection: 2." in run(*command.split(), "--task", "shop.mail", "--dry-run")
    said = run(*command.split(), "--task", "shop.mail")
    assert said.index("selection: 2.") < said.index("Requeued 3")


def test_an_interrupted_django_task_is_left_out_too(operator):
    to, call = Destination.objects.create(name="django-tasks"), make("published")
    failure = {"status": "dead", "last_cause": "timed_out", "topic": "django-task.default.shop.pay"}
    Delivery.objects.create(destination=to, message_id=call.message_id, **failure)
    delivered(status="dead", last_cause="raised")
    assert act(operator, "act/requeue/", {"filters": "state=dead"}).interrupted == 1
    assert list(listed(operator, "state=dead")) == [call]


def test_the_list_of_dead_letters_says_that_it_repeats_the_summary():
    [call] = delivered(status="dead")
    summary, details = run("outbox_dead_letters").split("The same deliveries")
    assert "task shop.mail" in summary
    assert str(call.message_id) in details


@on_every_database
@pytest.mark.parametrize("store", [delivered, in_outbox])
def test_a_restore_counts_the_discards_and_offers_each(operator, store):
    for number, reason in [(3, "OPS-1 b"), (2, "OPS-1")]:
        own = store(number=number)
        run("outbox_discard", "--task=shop.mail", "--status=pending", "--reason", reason)
    said = run("outbox_requeue", "--task=shop.mail", "--status=discarded", "--dry-run")
    assert "3 discarded: OPS-1 b\n2 discarded: OPS-1\n" in said
    with pytest.raises(CommandError, match="--error 'discarded: OPS-1'"):
        run("outbox_requeue", "--task=shop.mail", "--status=discarded", "--error=OPS-1")
    form = {"filters": operator.get(f"{TASK}&state=discarded").context["message_filters"]}
    _, (_, number, fields) = operator.post(f"{LIST}act/restore/", form).context["preview"].discards
    assert act(operator, "act/restore/", dict(fields)).number == number == 2
    assert set(listed(operator, "state=waiting")) == set(own)


@on_every_database
def test_a_filter_and_a_restore_find_the_right_consumer_of_an_event(operator):
    event = make("published")
    for name in ("dead", "pending"):
        to = Destination.objects.create(name=name)
        Delivery.objects.create(
            destination=to, message_id=event.message_id, status=name, last_error=name
        )
    assert listed(operator, "state=dead&error=dead")
    assert not listed(operator, "state=dead&error=pending")
    for action in ("discard", "restore"):
        assert act(operator, f"act/{action}/", {"_selected_action": event.pk}).number == 1
    assert Delivery.objects.open().count() == 2


@pytest.mark.parametrize("name", ["charge", "shop.chage"])
def test_a_mistyped_task_gets_a_suggestion(durable, name):
    durable.task("shop.charge")(lambda: None)
    assert "mean 'shop.charge'" in run("outbox_requeue", "--task", name)
