"""A receiver of 0.8.0 moves to the durable inbox, and back, while a sender keeps sending."""

import json
import re

import pytest

from tests.support.invoicing import REJECTED, RETRIED, invoicing
from tests.support.previous_release import BEFORE_DURABLE_INBOX, ROOT, commands, shared_release
from tests.support.service_pair import WORKER, use

# The test starts many processes one after another, which takes long on a busy machine.
pytestmark = pytest.mark.timeout(900)

#: The commit of version 0.9.0, whose durable inbox created retry queues.
FIRST_DURABLE_INBOX = "b23fa2a8"

SENDER_SETTINGS = """
if env("RELEASE") == "list":
    OUTBOX["CELERY"]["SEND_TO"] = {QUEUE: ["invoice.*"]}
"""
RECEIVER_SETTINGS = """
if env("RELEASE") == "new":
    OUTBOX["CELERY"]["DURABLE_INBOX"] = True
"""
STATS = "$ outbox_stats --json"
TO_OLD_SCHEMA = "$ migrate django_outbox 0032"


@pytest.fixture
def pair(request, tmp_path, tmp_path_factory, rabbitmq, django_db_blocker):
    """Both services, installed with 0.8.0. The parameter is the type of the queue between them."""
    old = shared_release(tmp_path_factory, BEFORE_DURABLE_INBOX)
    settings = {"sender": SENDER_SETTINGS, "receiver": RECEIVER_SETTINGS}
    with (
        django_db_blocker.unblock(),
        invoicing(tmp_path, rabbitmq, old, request.param, **settings) as pair,
    ):
        yield pair


@pytest.mark.full
@pytest.mark.parametrize(
    "pair", ["classic", pytest.param("quorum", marks=pytest.mark.deep)], indirect=True
)
def test_no_event_retry_or_dead_letter_is_lost_or_repeated(pair):
    billing, ledger = pair.billing, pair.ledger
    queue = ledger.env["QUEUE"]
    worker = f"{WORKER} -Q {queue},{queue}-ledger"
    # With 0.8.0's large results, the prefork pool may never stop if a task fails just then.
    old = pair.start(ledger, "old worker", f"{worker} --pool=threads")
    old_for_tasks = pair.start(ledger, "old worker for tasks", f"{WORKER} -Q {queue}-ledger")
    pair.start(billing, "relay", "django outbox_relay")
    producer = pair.start(billing, "producer", "producer")
    dead_letters = "storeddeadletter WHERE status = 'dead'"
    pair.wait(
        lambda: pair.count(dead_letters) == len(REJECTED), "the dead letters are in the table"
    )

    use(ledger, "new", ROOT)
    ledger.run("$ migrate")
    new = pair.start(ledger, "new worker", worker)
    pair.wait(lambda: "Another process reads the queue" in new.text, "the new worker stands by")
    pair.wait_for_traffic("old")
    assert pair.count("outboxmessage") == 0

    assert pair.stop(old) == 0
    pair.wait(lambda: "would misread stored events" in new.text, "the new worker waits")
    assert pair.count("outboxmessage") == 0
    assert pair.stop(old_for_tasks) == 0
    issued_before_move = pair.issued()
    pair.wait_for_traffic("new", events=25)
    retries = "outboxmessage WHERE aggregate_id LIKE '-%'"
    pair.wait(lambda: pair.count(retries) == len(RETRIED), "the old retries are stored")
    assert not (RETRIED | REJECTED) & set(pair.booked())

    (ledger.directory / "repaired").touch()
    ledger.run("$ outbox_dead_letters --requeue --all")
    pair.wait(lambda: set(pair.booked("new")) >= RETRIED | REJECTED, "the failed events are booked")

    # The events that 0.8.0 has handled are not stored, so only its inbox rows prevent a repeat.
    pair.stop(producer)
    billing.run("$ outbox_replay --all")
    pair.wait(lambda: pair.count("delivery WHERE status = 'done'") == pair.issued(), "all are done")

    numbers = range(1, pair.issued() + 1)
    entries = pair.query("SELECT number, tax_number, source FROM shop_entry ORDER BY number")
    assert entries == [(number, f"tax #{number}", "/billing") for number in numbers]
    assert pair.count(dead_letters) == 0
    assert pair.count("outboxmessage WHERE payload::text LIKE '%tax #%'") == 0
    for customer in range(3):
        own = [each for each in pair.booked() if each > issued_before_move and each % 3 == customer]
        assert own == sorted(own)


@pytest.mark.deep
@pytest.mark.parametrize("pair", ["classic", "quorum"], indirect=True)
def test_an_inbox_without_retry_queues_rolls_back_to_a_direct_receiver_of_0_9_0(
    pair, rabbitmq, tmp_path_factory
):
    billing, ledger = pair.billing, pair.ledger
    queue = ledger.env["QUEUE"]
    worker = f"{WORKER} -Q {queue},{queue}-ledger"
    (ledger.directory / "repaired").touch()
    rabbitmq.channel.queue_delete(f"{queue}.retry.1s")
    use(ledger, "new", ROOT)
    assert ".retry." not in ledger.run("$ migrate", "$ outbox_topology")
    new = pair.start(ledger, "new worker", worker)
    pair.start(billing, "relay", "django outbox_relay")
    producer = pair.start(billing, "producer", "producer")
    pair.wait_for_traffic("new")

    # Every tenth event fails once.
    use(ledger, "direct", shared_release(tmp_path_factory, FIRST_DURABLE_INBOX))
    pair.start(ledger, "direct worker", worker)
    assert pair.stop(new) == 0
    pair.wait_for_traffic("direct", events=25)
    pair.stop(producer)
    numbers = list(range(1, pair.issued() + 1))
    pair.wait(lambda: set(pair.booked()) == set(numbers), "all events are booked")
    assert sorted(pair.booked()) == numbers
    assert pair.count(f"outboxmessage WHERE payload->>'number' = '{numbers[-1] // 10 * 10}'") == 0
    assert rabbitmq.count(f"{queue}.retry.1s") == 0


@pytest.mark.full
@pytest.mark.parametrize("pair", ["classic"], indirect=True)
def test_both_services_upgrade_use_the_durable_inbox_and_roll_back(pair, tmp_path_factory):
    """Follow "Upgrade and roll back", and "Go back" of the page about the move."""
    billing, ledger = pair.billing, pair.ledger
    old, queue = shared_release(tmp_path_factory, BEFORE_DURABLE_INBOX), ledger.env["QUEUE"]
    workers, senders = [], []

    def deploy_receiver(release, package):
        use(ledger, release, package)
        pool = "prefork" if package == ROOT else "threads"  # See the previous test.
        command = f"{WORKER} -Q {queue},{queue}-ledger --pool={pool}"
        worker = pair.start(ledger, f"{release} worker", command)
        pair.wait(lambda: " ready." in worker.text, f"the {release} worker is ready")
        if workers:
            assert pair.stop(workers.pop()) == 0
        workers.append(worker)
        pair.wait_for_traffic(release)

    def deploy_sender(release, package):
        while senders:
            pair.stop(senders.pop())
        use(billing, release, package)
        senders.append(pair.start(billing, f"{release} relay", "django outbox_relay"))
        senders.append(pair.start(billing, f"{release} producer", "producer"))

    def left_over():
        output = ledger.run(STATS)
        return json.loads(output[output.index("{") :]).get("left_over_events", {}).get("number", 0)

    deploy_sender("old", old)
    deploy_receiver("old", old)
    dead_letters = "storeddeadletter WHERE status = 'dead'"
    pair.wait(lambda: pair.count(dead_letters) == len(REJECTED), "the dead letters are stored")

    for project in (billing, ledger):
        use(project, "upgraded", ROOT)
        project.run(*commands("Upgrade"))
    deploy_receiver("upgraded", ROOT)
    ledger.env["TOPIC"] = "invoice.*"
    deploy_receiver("new", ROOT)
    deploy_sender("list", ROOT)
    ledger.run("$ outbox_dead_letters --requeue --all")
    failing = "outboxmessage WHERE aggregate_id LIKE '-%'"
    pair.wait(lambda: pair.count(failing) == len(RETRIED | REJECTED), "failing events are stored")
    pair.wait(lambda: pair.count("delivery WHERE status = 'dead'") == len(REJECTED), "some die")
    pair.wait(lambda: pair.count("outboxmessage WHERE named_consumer IS NULL") > 5, "a list works")

    deploy_sender("dict", ROOT)
    pair.wait_for_traffic("new")  # The queue has no event from the list any more.
    deploy_receiver("turned off", ROOT)
    assert left_over() >= len(RETRIED | REJECTED)
    assert "received events with waiting or dead" in ledger.run(TO_OLD_SCHEMA, fails=True)
    (ledger.directory / "repaired").touch()
    ledger.run("$ outbox_requeue --consumer ledger.book_invoice --all")
    pair.wait(lambda: not left_over(), "the stored events are finished")
    assert set(pair.booked("turned off")) >= RETRIED | REJECTED

    deploy_sender("old again", old)
    deploy_receiver("old again", old)
    ledger.run("$ check --database default", STATS, "$ outbox_prune")
    use(ledger, "turned off", ROOT)
    ledger.run(TO_OLD_SCHEMA)
    # Version 0.8.0 must recognise the events that were handled in the durable inbox.
    output = billing.run("$ outbox_replay --all")
    replayed = re.search(r"Replayed (\d+)", output.replace(",", ""))
    assert int(replayed[1]) > pair.count("outboxmessage"), output
    pair.wait_for_traffic("old again")

    pair.stop(senders.pop())
    numbers = range(1, pair.issued() + 1)
    pair.wait(lambda: set(pair.booked()) == set(numbers), "all events are booked")
    entries = pair.query("SELECT number, tax_number, source FROM shop_entry ORDER BY number")
    assert entries == [(number, f"tax #{number}", "/billing") for number in numbers]
    assert pair.count(dead_letters) == 0
