"""Two services upgrade from the previous release, one after the other, while stored events are waiting."""

import pytest

from tests.support.invoicing import REJECTED, RETRIED, invoicing
from tests.support.previous_release import RELEASE, ROOT, commands, shared_release
from tests.support.service_pair import WORKER, use

# The test starts many processes one after another, which takes long on a busy machine.
pytestmark = [pytest.mark.thorough, pytest.mark.full, pytest.mark.timeout(900)]

SENDER_SETTINGS = """
OUTBOX["CELERY"]["SEND_TO"] = {QUEUE: ["invoice.*"]}
"""
RECEIVER_SETTINGS = """
OUTBOX["CELERY"]["DURABLE_INBOX"] = True
"""
CONSUMER = "--consumer ledger.book_invoice"


@pytest.fixture
def release(tmp_path_factory):
    return shared_release(tmp_path_factory, RELEASE)


@pytest.fixture(params=["classic", pytest.param("quorum", marks=pytest.mark.deep)])
def pair(request, tmp_path, release, rabbitmq, django_db_blocker):
    settings = {"sender": SENDER_SETTINGS, "receiver": RECEIVER_SETTINGS}
    with (
        django_db_blocker.unblock(),
        invoicing(tmp_path, rabbitmq, release, request.param, **settings) as pair,
    ):
        pair.ledger.env["TOPIC"] = "invoice.*"
        yield pair


def let_events_wait(pair):
    """Pause the consumer, and return the number of an event that is then stored and waiting."""
    pair.ledger.run(f"$ outbox_pause {CONSUMER} --reason deployment")
    number = pair.issued() + 20
    stored = f"outboxmessage WHERE payload->>'number' = '{number}'"
    pair.wait(lambda: pair.count(stored), "events are stored")
    assert number not in pair.booked()
    return number


def start_worker(pair, release):
    worker = pair.start(pair.ledger, f"{release} worker", WORKER)
    pair.wait(lambda: "stores the events" in worker.text, f"the {release} worker reads")
    return worker


def upgrade(project):
    use(project, "new", ROOT)
    project.run(*commands("Upgrade"))


def test_each_stored_event_is_handled_once_and_in_order(pair):
    worker = start_worker(pair, "old")
    relay = pair.start(pair.billing, "old relay", "django outbox_relay")
    producer = pair.start(pair.billing, "old producer", "producer")
    pair.wait(lambda: pair.count("delivery WHERE status = 'dead'") == len(REJECTED), "some die")

    waiting = let_events_wait(pair)
    assert pair.stop(worker) == 0
    upgrade(pair.ledger)
    start_worker(pair, "new")
    pair.ledger.run(f"$ outbox_resume {CONSUMER}")
    pair.wait_for_traffic("new")
    pair.wait(lambda: waiting in pair.booked("new"), "the waiting event is booked")

    assert pair.stop(relay) == 0
    upgrade(pair.billing)
    pair.start(pair.billing, "new relay", "django outbox_relay")
    pair.wait_for_traffic("new")
    pair.stop(producer)
    producer = pair.start(pair.billing, "new producer", "producer")
    pair.wait_for_traffic("new")
    assert not (RETRIED | REJECTED) & set(pair.booked())
    (pair.ledger.directory / "repaired").touch()
    pair.ledger.run(f"$ outbox_requeue {CONSUMER} --all")
    pair.stop(producer)
    numbers = range(1, pair.issued() + 1)
    pair.wait(lambda: set(pair.booked()) == set(numbers), "all events are booked")

    entries = pair.query("SELECT number, tax_number, source FROM shop_entry ORDER BY number")
    assert entries == [(number, f"tax #{number}", "/billing") for number in numbers]
    ordered = [each for each in pair.booked() if each not in RETRIED | REJECTED]
    for customer in range(3):
        own = [each for each in ordered if each % 3 == customer]
        assert own == sorted(own)
    assert pair.count("outboxmessage WHERE payload::text LIKE '%tax #%'") == 0
    assert pair.count("receivedseries") == 1
    assert pair.count("receivedseries WHERE missing <> '[]'") == 0
