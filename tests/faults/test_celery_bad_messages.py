"""Messages that Celery's own consumer cannot store: none is lost, and the next good one is handled."""

import json
import re
from uuid import UUID, uuid4

import pytest

from django_outbox.brokers.celery.events.format import to_celery
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring.status import collect_status
from tests.support.called import BOOK, HOLDING, called, on_brokers
from tests.support.dead_letters import dead
from tests.support.raw_headers import EVERY_TYPE, raw_properties, text
from tests.support.receiving import foreign
from tests.support.threads import wait_until
from tests.support.workers import workers

__all__ = ["called", "workers"]

SECRET = "Ada of the payload"


def call(message=None, body=None, content_type="application/json", **changes):
    """Return the arguments of ``publish()``. Headers are changed, or left out if they are None."""
    made = to_celery(message or foreign({"name": SECRET}), BOOK)
    headers = {**made.headers, **{name.replace("_", "-"): v for name, v in changes.items()}}
    headers = {name: value for name, value in headers.items() if value is not None}
    return made.body.encode() if body is None else body, headers, content_type


def changed(embedded=None, **attributes):
    """Return a call whose event has other attributes, or whose body has further options."""
    message = foreign({"name": SECRET})
    (argument,), _, _ = json.loads(to_celery(message, BOOK).body)
    return call(message, json.dumps([[argument | attributes], {}, embedded]).encode())


def bad_calls():
    """Return, for each defect, the message and a pattern for the reason of its dead letter."""
    next_step = {"task": "celery.accumulate", "args": [], "kwargs": {}, "options": {}}
    return {
        "no JSON": (call(body=b'[[{"name": "' + SECRET.encode()), "body .*decoded"),
        "no UTF-8": (call(body=b"\xff\xfe"), "body .*decoded"),
        "pickle": (call(content_type="application/x-python-serialize"), "accept_content"),
        "XML": (call(content_type="text/xml"), "accept_content"),
        "no list": (call(body=json.dumps({"name": SECRET}).encode()), "task "),
        "a short list": (call(body=b"[[1], {}]"), "task "),
        "no id": (call(id=None), "id .*missing"),
        "a time that is none": (call(eta="yesterday"), "eta "),
        "two arguments": (call(body=b"[[{}, {}], {}, {}]"), "task .*argument"),
        "no argument": (call(body=b"[[], {}, {}]"), "task .*argument"),
        "keywords": (call(body=b'[[{}], {"x": 1}, {}]'), "task .*argument"),
        "nil id": (call(ce_id=str(UUID(int=0))), "id .*nil"),
        "an id without a character": (call(ce_id="\0"), "id .*NUL"),
        "a link": (changed({"callbacks": [next_step]}), "link "),
        "a chain": (changed({"chain": [next_step]}), "chain "),
        "2 MB": (call(foreign({"x": "y" * 2_000_000})), "MAX_MESSAGE_BYTES"),
    }


@pytest.mark.full_except("rabbitmq")
@on_brokers("rabbitmq", "redis")
def test_each_becomes_a_dead_letter_in_the_table_and_the_next_good_one_is_handled(called):
    worker = called.worker()
    ids, wrong = [], {}
    for number, (what, (arguments, pattern)) in enumerate(bad_calls().items(), 1):
        called.publish(*arguments)
        ids += called.call(foreign(aggregate=7))
        wait_until(lambda n=number: dead.count() == n, f"{what} is a dead letter")
        if not re.search(pattern, reason := dead.latest("id").reason):
            wrong[what] = reason
    assert wrong == {}
    assert called.handled(len(ids)) == ids
    assert worker.stop() == 0
    assert called.booked() == ids
    assert set(dead.values_list("original_queue", flat=True)) == {called.events}
    assert called.waiting(called.events) == 0
    assert SECRET not in worker.text + str(list(dead.values()))


@pytest.mark.full_except("rabbitmq")
@on_brokers("rabbitmq", "redis")
def test_a_message_without_an_event_is_rejected_once_and_its_payload_is_not_logged(called):
    body = json.dumps([[{"name": SECRET}], {}, {}]).encode()
    junk = [
        (body, {"task": "django_outbox.tasks.prune"}),  # It has no id.
        (body, {"task": "nobody.knows"}),
        (body, {"task": "nobody.knows", "id": "1"}),
        (body, {"task": [BOOK], "id": "1"}),
        (json.dumps([SECRET]).encode(), {"task": "django_outbox.tasks.prune", "id": "1"}),
        (body, {}),
        (json.dumps({"name": SECRET}).encode(), {}),
        (b'{"name": "' + SECRET.encode(), {}),
    ]
    worker = called.worker()
    for each in junk:
        called.publish(*each)
    ids = called.call(foreign())
    assert called.handled(1) == ids
    if called.plant:
        kept = called.plant.dead_letters(at_least=len(junk))
        assert [body for _, body in kept] == [body for body, _ in junk]
    assert worker.stop() == 0
    assert called.waiting(called.events) == 0
    assert worker.text.count("Connected to ") == 1
    assert "nobody.knows" in worker.text
    assert SECRET not in worker.text


@pytest.mark.full_except("rabbitmq")
@on_brokers("rabbitmq", "redis")
def test_a_message_that_the_table_refuses_is_held_and_reported_and_blocks_no_other(called):
    def is_reported():
        found = diagnose(collect_status())
        return ("queue_misconfigured", "error") in [(each.code, each.level) for each in found]

    called.conf["worker_prefetch_multiplier"] = 1
    called.outbox["ALERT_LAG"] = 1
    worker = called.worker("--concurrency", "1")
    called.call(foreign({"x": "y" * 8_000_000}))
    worker.wait_for_line(HOLDING)
    ids = called.call(foreign())
    assert called.handled(1) == ids
    wait_until(is_reported, "the status says so", every=0.3)
    assert worker.stop() == 0
    assert not dead.exists()
    wait_until(lambda: called.waiting(called.events) == 1, "it is back in its queue")


@pytest.mark.full
@on_brokers("rabbitmq")
def test_a_good_call_may_have_headers_of_every_type(called):
    called.worker()
    ids = []
    for name, value in EVERY_TYPE.items():
        if name == "year 146 billion":
            continue  # Celery's own library drops its connection on it, whatever the task
        message = foreign()
        made = to_celery(message, BOOK)
        headers = {key: text(each) for key, each in made.headers.items() if isinstance(each, str)}
        properties = raw_properties({**headers, name: value}, encoding="utf-8")
        called.plant.send_to_queue(made.body.encode(), properties)
        ids.append(str(message.id))
    assert sorted(called.handled(len(ids))) == sorted(ids)


@pytest.mark.full
def test_celerys_first_protocol_and_compression_work_for_consumer_tasks_and_others(called):
    def old_call(task, **more):
        task_id = str(uuid4())
        called.publish(json.dumps({"task": task, "id": task_id, **more}).encode(), {})
        return task_id

    worker = called.worker()
    other = old_call("celery.accumulate", kwargs={})  # It may omit its args.
    ids = [old_call(BOOK, args=[{"amount": 1}], kwargs={}), str((message := foreign()).id)]
    called.publish(*call(message), compression="bzip2")
    assert sorted(called.handled(2)) == sorted(ids)
    worker.wait_for_line(f"[{other}] succeeded")
