"""The upgrade of 0.10.0's tasks that took their events straight from the broker.

Events, duplicates, retries and dead letters are waiting when the old worker has stopped.
"""

import pytest

from tests.support.invoicing import EVENTS, REJECTED, RETRIED, invoicing
from tests.support.previous_release import RELEASE, ROOT, commands, shared_release
from tests.support.service_pair import WORKER, use

pytestmark = [pytest.mark.thorough, pytest.mark.full, pytest.mark.timeout(900)]

# As in the manual of 0.10.0, the settings name no type, so that release has made a classic queue.
RECEIVER_SETTINGS = """
del OUTBOX["TOPOLOGY"]["QUEUES"][QUEUE]["TYPE"]
if CELERY_BROKER_URL.startswith("redis"):
    del OUTBOX["TOPOLOGY"]
"""
SEND_TO_ITSELF = """
OUTBOX["CELERY"]["SEND_TO"] = {QUEUE: {"invoice.*": "ledger.book_invoice"}}
del OUTBOX_ENCRYPTION["TOPIC_KEYS"]
"""
DEAD_LETTERS_ON_BROKER = """
OUTBOX["CONSUMERS"]["DEAD_LETTERS_IN"] = "broker"
"""
PUBLISH_AGAIN = """
from django_outbox.models import OutboxMessage
assert OutboxMessage.objects.filter(payload__number=7).update(status="pending", published_at=None)
"""
RELAY = "$ outbox_relay --once"
HANDLED_EARLIER = [7, 8, 9]
WAITING = range(10, 22)


@pytest.fixture
def install(tmp_path, tmp_path_factory, rabbitmq, django_db_blocker):
    release = shared_release(tmp_path_factory, RELEASE)

    def both_services(settings=""):
        receiver = RECEIVER_SETTINGS + settings
        return invoicing(tmp_path, rabbitmq, release, "", sender="", receiver=receiver)

    with django_db_blocker.unblock():
        yield both_services


def issue(numbers):
    return f"""
from django.db import transaction
from django_outbox import enqueue

for number in {list(numbers)}:
    customer = -number if number in {RETRIED | REJECTED} else number % 3
    with transaction.atomic():
        payload = {{"number": number, "tax_number": f"tax #{{number}}"}}
        enqueue("invoice.issued", payload, aggregate=("customer", customer))
"""


def leave_work_waiting(pair, sender, count_dead_letters):
    sender.run(issue([*RETRIED, *REJECTED, *HANDLED_EARLIER]), RELAY)
    worker = pair.start(pair.ledger, "old worker", WORKER)
    failed = "SELECT DISTINCT message_id FROM django_outbox_storedfailure"
    pair.wait(lambda: len(pair.query(failed)) == len(RETRIED | REJECTED), "some events have failed")
    pair.wait(lambda: count_dead_letters() == len(REJECTED), "the dead letters are kept")
    pair.wait(lambda: sorted(pair.booked()) == HANDLED_EARLIER, "the other events are booked")
    assert pair.stop(worker) == 0
    sender.run(PUBLISH_AGAIN, issue(WAITING), RELAY)


def upgrade_and_finish(pair):
    use(pair.ledger, "new", ROOT)
    pair.ledger.run(*commands("Upgrade"))
    (pair.ledger.directory / "repaired").touch()
    worker = pair.start(pair.ledger, "new worker", WORKER)
    expected = {*RETRIED, *WAITING}
    pair.wait(lambda: expected <= set(pair.booked("new")), "events and retries are booked")
    assert not REJECTED & set(pair.booked())
    pair.ledger.run("$ outbox_dead_letters --requeue --all")
    pair.wait(lambda: set(pair.booked("new")) >= REJECTED, "the dead letters are booked")
    pair.wait(lambda: not pair.count("delivery WHERE status <> 'done'"), "no delivery is left")
    assert pair.stop(worker) == 0
    assert "could not be declared" not in worker.text


def assert_booked_once_and_in_order(pair, source):
    entries = pair.query("SELECT number, tax_number, source FROM shop_entry ORDER BY number")
    assert entries == [(number, f"tax #{number}", source) for number in range(1, WAITING.stop)]
    for customer in range(3):
        own = [number for number in WAITING if number % 3 == customer]
        assert [number for number in pair.booked() if number in own] == own
    assert pair.count("outboxmessage WHERE payload::text LIKE '%tax #%'") == 0


def test_a_project_that_sends_to_its_own_task_has_each_effect_once(install):
    with install(SEND_TO_ITSELF) as pair:
        pair.ledger.write("shop/events.py", EVENTS)
        pair.ledger.env["TOPIC"] = "invoice.*"
        leave_work_waiting(pair, pair.ledger, lambda: pair.count("storeddeadletter"))

        upgrade_and_finish(pair)

        assert_booked_once_and_in_order(pair, "/ledger")
        assert pair.count("outboxmessage") == len(pair.booked())


def test_a_receiver_on_rabbitmq_has_each_effect_once(install, rabbitmq):
    def count_dead_letters():
        rabbitmq.disconnect()  # The connection may have been idle.
        return rabbitmq.count(pair.ledger.env["QUEUE"] + ".dead")

    with install(DEAD_LETTERS_ON_BROKER) as pair:
        leave_work_waiting(pair, pair.billing, count_dead_letters)

        upgrade_and_finish(pair)

        assert_booked_once_and_in_order(pair, "/billing")
        assert count_dead_letters() == 0


def test_a_receiver_on_redis_has_each_effect_once(install, redis_server):
    with install() as pair:
        for project in (pair.billing, pair.ledger):
            project.env["BROKER"] = redis_server.url
        leave_work_waiting(pair, pair.billing, lambda: pair.count("storeddeadletter"))

        upgrade_and_finish(pair)

        assert_booked_once_and_in_order(pair, "/billing")
