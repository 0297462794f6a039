"""MongoDB as a replica set: write concerns, read preferences, and commits that fail during a failover."""

from __future__ import annotations

from io import StringIO
from uuid import uuid4

import pytest
from django.core.management import call_command
from django.db import DatabaseError, connection

from django_outbox import Message, enqueue
from django_outbox.consumers import Processed, once_outside, process_once
from django_outbox.consumers.inbox import failure_of
from django_outbox.consumers.policy import Failure
from django_outbox.databases.errors import is_disconnect
from django_outbox.models import OutboxMessage, ProcessedMessage
from django_outbox.operations.messages.changes import DISCARD, REPLAY, REQUEUE
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.monitoring.stats import collect_stats
from django_outbox.operations.prune import prune
from django_outbox.relay.loop import Relay
from django_outbox.runtime.stop import StopFlag
from tests.support.databases import on_mongodb
from tests.support.mongodb import failing, with_options
from tests.support.rows import LIMITS
from tests.support.threads import Worker, wait_until

pytestmark = [on_mongodb, pytest.mark.full]

#: What a primary answers when too few members confirm a write in time, and when it steps down meanwhile.
TIMED_OUT = {"code": 64, "errmsg": "timed out", "errInfo": {"wtimeout": True}}
STEPPED_DOWN = {"code": 189, "errmsg": "stepped down"}


def message():
    return Message(id=uuid4(), topic="invoice.issued", body="{}")


def issue(**options):
    """Enqueue as a project does, in the backend's own transaction."""
    from django_mongodb_backend import transaction

    with transaction.atomic():
        return enqueue("invoice.issued", {}, **options)


@pytest.fixture
def quick_discovery(database):
    """After a primary has stepped down, pymongo would wait up to ten seconds before it looks for the next."""
    with with_options(heartbeatFrequencyMS=500):
        yield


@pytest.fixture
def commands(database):
    """A listener of pymongo that keeps the commands that are sent."""
    from pymongo.monitoring import CommandListener

    class Commands(CommandListener):
        def __init__(self):
            self.sent = []

        def started(self, event):
            self.sent.append(event.command)

        def succeeded(self, event):
            pass

        def failed(self, event):
            pass

        def write_concerns(self, name):
            return [each.get("writeConcern") for each in self.sent if name in each]

    return Commands()


@pytest.mark.parametrize("options", [{}, {"w": 1}])
def test_every_transaction_commits_with_a_majority(commands, options):
    with with_options(event_listeners=[commands], **options):
        issue()
        assert Relay().drain().published == 1
        received = message()
        assert process_once("ledger", received, lambda _: None) is Processed.HANDLED
        assert process_once("ledger", received, lambda _: None) is Processed.DUPLICATE
    concerns = commands.write_concerns("commitTransaction")
    assert len(concerns) >= 5
    assert all(each == {"w": "majority"} for each in concerns)


def test_unacknowledged_writes_are_refused_every_time(database):
    from pymongo.errors import ConfigurationError

    with with_options(w=0):
        for _ in range(2):
            with pytest.raises(ConfigurationError):
                issue()


def test_the_rest_of_the_write_concern_is_kept(commands):
    with with_options(event_listeners=[commands], w=1, journal=True, wTimeoutMS=9000):
        issue()
    expected = {"w": "majority", "j": True, "wtimeout": 9000}
    assert commands.write_concerns("commitTransaction") == [expected]


def test_outside_a_transaction_only_our_collections_get_other_options(commands):
    with with_options(event_listeners=[commands], w=1, readPreference="secondaryPreferred"):
        OutboxMessage.objects.update(attempts=0)
        theirs = connection.get_collection("business")
        theirs.update_many({}, {"$set": {"number": 1}})
        assert theirs.read_preference.mongos_mode == "secondaryPreferred"
    assert commands.write_concerns("update") == [{"w": "majority"}, {"w": 1}]


@pytest.mark.parametrize(
    "options",
    [
        {"readPreference": "secondaryPreferred"},
        {"readPreference": "secondary"},  # This set has none, so a read that wants one fails.
        {"readConcernLevel": "available"},
    ],
    ids=str,
)
def test_everything_works_whatever_the_connection_prefers_to_read(database, options):
    with with_options(serverSelectionTimeoutMS=5000, **options):
        issue(message_id=uuid4(), aggregate=("invoice", 1))
        assert database.seconds_until_due(LIMITS) == 0
        assert Relay().drain().published == 1
        assert collect_stats().counts["published"].number == 1
        call_command("outbox_stats", stdout=StringIO())
        assert REPLAY.apply(Selection(topics=("invoice.*",)).search()).changed == 1
        assert REQUEUE.apply(OutboxMessage.objects.all()).changed == 0
        assert DISCARD.apply(OutboxMessage.objects.all()).changed == 1
        assert prune().discarded == 0
        assert process_once("ledger", message(), lambda _: None) is Processed.HANDLED
        assert once_outside(message(), lambda key: 7) == 7


def test_a_commit_with_an_unknown_result_is_repeated_and_the_handler_is_not(database):
    runs = []
    with failing("commitTransaction", times=2, writeConcernError=TIMED_OUT):
        assert process_once("ledger", message(), runs.append) is Processed.HANDLED
    assert (len(runs), ProcessedMessage.objects.count()) == (1, 1)


@pytest.mark.parametrize("error", [TIMED_OUT, STEPPED_DOWN], ids=["timed out", "stepped down"])
def test_a_commit_whose_result_stays_unknown_is_an_outage(database, quick_discovery, error):
    issue()
    with failing("commitTransaction", writeConcernError=error):
        with pytest.raises(DatabaseError) as claiming:
            database.claim(LIMITS, "host:1")
        with pytest.raises(DatabaseError) as consuming:
            process_once("ledger", message(), lambda _: None)
        assert collect_stats().counts["published"].number == 0  # Statistics need no commit.
    assert is_disconnect(claiming.value)
    assert failure_of(consuming.value, "default").failure is Failure.UNAVAILABLE
    assert not database.is_in_transaction


def test_a_write_that_too_few_members_confirm_is_an_outage(database):
    with failing("update", writeConcernError=TIMED_OUT), pytest.raises(DatabaseError) as raised:
        OutboxMessage.objects.update(attempts=0)
    assert is_disconnect(raised.value)


@pytest.mark.parametrize("command", ["insert", "commitTransaction"])
def test_a_relay_outlasts_a_failover(quick_discovery, caplog, command):
    """The insert is the relay's first heartbeat."""
    issue()
    stop = StopFlag()
    caplog.set_level("DEBUG", "django_outbox")

    def has_noticed():
        events = {getattr(record, "event", "") for record in caplog.records}
        return events & {"presence_unsaid", "database_away"} or not relay.is_at_work

    try:
        with failing(command, writeConcernError=STEPPED_DOWN):
            relay = Worker(Relay().run, stop)
            wait_until(has_noticed, "the relay has noticed")
        row = OutboxMessage.objects.filter(pk=issue().pk)
        wait_until(lambda: row.published().exists() or not relay.is_at_work, "it is published")
    finally:
        stop.set()
    relay.result()
    stop.close()
    assert row.published().exists()


def test_a_callback_that_raises_does_not_repeat_the_commit(commands, database):
    def fail():
        raise DatabaseError

    def commit():
        with database.atomic():
            enqueue("invoice.issued", {})
            connection.on_commit(fail)

    with with_options(event_listeners=[commands]), pytest.raises(DatabaseError):
        commit()
    assert len(commands.write_concerns("commitTransaction")) == 1
    assert OutboxMessage.objects.count() == 1
