"""Two services upgrade from the previous release and roll back to it, while stored events are waiting."""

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


class Deployer:
    """Replaces the processes of both services."""

    def __init__(self, pair):
        self._pair = pair
        self._workers = []
        self._senders = []

    def receiver(self, release, package):
        pair = self._pair
        use(pair.ledger, release, package)
        worker = pair.start(pair.ledger, f"{release} worker", WORKER)
        pair.wait(lambda: " ready." in worker.text, f"the {release} worker is ready")
        if self._workers:
            assert pair.stop(self._workers.pop()) == 0
        self._workers.append(worker)
        pair.wait(lambda: "stores the events" in worker.text, f"the {release} worker reads")

    def sender(self, release, package):
        pair = self._pair
        while self._senders:
            pair.stop(self._senders.pop())
        use(pair.billing, release, package)
        self._senders.append(pair.start(pair.billing, f"{release} relay", "django outbox_relay"))
        self._senders.append(pair.start(pair.billing, f"{release} producer", "producer"))

    def stop_producer(self):
        self._pair.stop(self._senders.pop())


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


def resume(pair, release, waiting):
    pair.ledger.run(f"$ outbox_resume {CONSUMER}")
    pair.wait_for_traffic(release)
    pair.wait(lambda: waiting in pair.booked(release), "the waiting event is booked")


def upgrade(pair):
    for project in (pair.billing, pair.ledger):
        use(project, "new", ROOT)
        project.run(*commands("Upgrade"))


def test_each_stored_event_is_handled_once_and_in_order(pair, release):
    deploy = Deployer(pair)
    deploy.receiver("old", release)
    deploy.sender("old", release)
    pair.wait(lambda: pair.count("delivery WHERE status = 'dead'") == len(REJECTED), "some die")

    waiting = let_events_wait(pair)
    upgrade(pair)
    deploy.sender("new", ROOT)
    deploy.receiver("new", ROOT)
    resume(pair, "new", waiting)

    waiting = let_events_wait(pair)
    deploy.receiver("old again", release)
    deploy.sender("old again", release)
    for project in (pair.billing, pair.ledger):
        use(project, "new", ROOT)
        project.run(*commands("Roll back"))
        use(project, "old again", release)
    resume(pair, "old again", waiting)

    upgrade(pair)
    deploy.receiver("new again", ROOT)
    deploy.sender("new again", ROOT)
    pair.wait_for_traffic("new again")
    assert not (RETRIED | REJECTED) & set(pair.booked())
    (pair.ledger.directory / "repaired").touch()
    pair.ledger.run(f"$ outbox_requeue {CONSUMER} --all")
    deploy.stop_producer()
    numbers = range(1, pair.issued() + 1)
    pair.wait(lambda: set(pair.booked()) == set(numbers), "all events are booked")

    entries = pair.query("SELECT number, tax_number, source FROM shop_entry ORDER BY number")
    assert entries == [(number, f"tax #{number}", "/billing") for number in numbers]
    ordered = [each for each in pair.booked() if each not in RETRIED | REJECTED]
    for customer in range(3):
        own = [each for each in ordered if each % 3 == customer]
        assert own == sorted(own)
    assert pair.count("outboxmessage WHERE payload::text LIKE '%tax #%'") == 0
    assert pair.count("wakeupcount WHERE job LIKE 'counts %'") == 1
    assert pair.count("wakeupcount WHERE job LIKE 'counts %' AND arrived > 0") == 0
