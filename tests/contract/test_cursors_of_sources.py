"""``drop_stale`` compares a stored event only with those of its own source."""

import logging
from importlib import import_module
from io import StringIO
from types import SimpleNamespace

import pytest
from django.apps import apps
from django.core.management import call_command
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from django_outbox.consumers import Processed, consumer, cursors, process_once
from django_outbox.consumers.inbox import forget
from django_outbox.consumers.registry import consumer_named
from django_outbox.deliveries.loading import messages_of
from django_outbox.models import AggregateCursor, OutboxMessage
from django_outbox.operations.sequences import merge_consumer
from tests.support.celery_shop import PATH, shop
from tests.support.databases import on_every_database
from tests.support.origins import Own, Received
from tests.support.receiving import STORING, foreign

__all__ = ["shop"]

pytestmark = [pytest.mark.slow, on_every_database]

NORTH, SOUTH, WEST = Received("/north"), Received("/south"), Received("/west")


class View:
    """A consumer with ``drop_stale``, and the events of one order."""

    def __init__(self, shop, batch):
        self.shop = shop
        self.kind = "order"
        self.handled = []
        handle = self.handled.extend if batch else self.handled.append
        declare = consumer("order.*", name="view", drop_stale=True, batch=batch)
        declare(lambda given: handle(given))

    def gets(self, *events):
        """Send each pair of an origin and a sequence, and return the sequences that were handled."""
        self.handled.clear()
        for origin, sequence in events:
            origin.send("order.changed", {}, aggregate=(self.kind, "7"), sequence=sequence)
        self.shop.tick()
        return sorted(each.sequence for each in self.handled)


@pytest.fixture
def view(request, shop, outbox_settings):
    outbox_settings(SOURCE="/shop", CELERY={"APP": PATH, **STORING})
    return View(shop, getattr(request, "param", None))


single_and_batch = pytest.mark.parametrize("view", [None, 10], indirect=True)


def command(*arguments):
    output = StringIO()
    call_command("outbox_consumers", *arguments, stdout=output)
    return output.getvalue()


def directly(sequence, source="/north"):
    return process_once("view", foreign(aggregate=7, sequence=sequence, source=source))


@single_and_batch
def test_each_source_and_the_project_itself_have_their_own_cursor(view):
    own, namesake = Own(), Received("/shop")
    assert view.gets((NORTH, 40), (SOUTH, 30), (own, 20), (namesake, 10)) == [10, 20, 30, 40]
    assert view.gets((NORTH, 39), (SOUTH, 29), (own, 19), (namesake, 9)) == []
    assert view.gets((NORTH, 41), (SOUTH, 31), (own, 21), (namesake, 11)) == [11, 21, 31, 41]


def test_a_sender_does_not_adopt_the_cursor_of_the_projects_own_events(view):
    view.gets((Own(), 5))
    assert view.gets((NORTH, 1)) == [1]


def upgrade():
    """Convert the cursors as if 0.9.0 had stored them, and return their sources."""
    AggregateCursor.objects.update(source=None)
    migration = import_module("django_outbox.migrations.0041_sources_of_cursors")
    migration.give_sources(apps, SimpleNamespace(connection=connection))
    return sorted(AggregateCursor.objects.values_list("source", flat=True))


@pytest.mark.parametrize(("origin", "source"), [(NORTH, "/north"), (Own(), "(own)")])
def test_the_upgrade_gives_a_cursor_the_source_of_its_last_event(view, origin, source):
    view.gets((origin, 50))
    SOUTH.send("order.changed", {}, aggregate=("order", "7"), sequence=50)
    assert upgrade() == [source]
    assert view.gets((WEST, 1), (origin, 49)) == [1, 50]


@single_and_batch
def test_a_cursor_of_unknown_source_drops_nothing_until_it_is_merged(view, capsys):
    directly(50)
    assert upgrade() == [None]
    assert "--merge-source '(unknown)'" in capsys.readouterr().out
    assert view.gets((SOUTH, 1), (SOUTH, 2), (Own(), 3)) == [1, 2, 3]
    command("--merge-source", "(unknown)", "--into", "/north")
    assert view.gets((NORTH, 49), (NORTH, 51), (SOUTH, 2), (SOUTH, 4)) == [4, 51]


def test_the_cursors_of_a_project_that_cannot_receive_are_its_own(view, outbox_settings):
    outbox_settings(SOURCE="/shop", CELERY={"APP": PATH})
    view.gets((Own(), 5))
    OutboxMessage.objects.all().delete()
    assert upgrade() == ["(own)"]


def test_the_upgrade_keeps_the_cursor_of_an_aggregate_without_a_type(view):
    process_once("view", foreign(aggregate_id="7", sequence=5))
    upgrade()
    assert process_once("view", foreign(aggregate_id="7", sequence=4)) is Processed.STALE


def test_process_once_has_the_same_cursors_as_a_stored_event(view):
    directly(5)
    assert view.gets((NORTH, 4), (NORTH, 7)) == [7]
    assert directly(6) is Processed.STALE
    assert directly(6, "/south") is Processed.HANDLED
    assert directly(9) is Processed.HANDLED
    assert view.gets((NORTH, 8), (SOUTH, 5)) == []


def test_a_known_aggregate_takes_one_statement_for_each_source(view):
    view.gets((NORTH, 1), (SOUTH, 1))
    for source in ("/north", "/south"):
        message = foreign(aggregate=7, sequence=2, source=source, is_received=True)
        with transaction.atomic(), CaptureQueriesContext(connection) as queries:
            assert cursors.advance("default", "view", message)
        assert len(queries) == 1


@pytest.mark.parametrize("kind", ["order", "o" * 100], ids=["short", "long"])
def test_a_reset_of_an_aggregate_covers_all_sources(view, kind):
    view.kind = kind
    view.gets((NORTH, 5), (SOUTH, 5))
    command("--reset-sequences", "view", "--aggregate-type", kind, "--aggregate-id", "7")
    assert view.gets((NORTH, 1), (SOUTH, 2)) == [1, 2]


def test_a_forced_replay_rewinds_only_the_cursor_of_its_source(view):
    view.gets((NORTH, 5))
    view.gets((SOUTH, 5))
    forget(consumer_named("view"), messages_of(OutboxMessage.objects.filter(source="/south")))
    stored = dict(AggregateCursor.objects.values_list("source", "sequence"))
    assert stored == {"/north": 5, "/south": 4}


@pytest.mark.parametrize(
    "earlier",
    [
        [(NORTH, 5), (SOUTH, 9)],
        [(SOUTH, 9), (NORTH, 5)],
        [(NORTH, 5), (WEST, 2), (SOUTH, 9)],
        [(WEST, 5), (NORTH, 2), (SOUTH, 9)],
        [(NORTH, 2), (WEST, 5), (SOUTH, 9)],
    ],
)
def test_a_renamed_sender_keeps_the_higher_of_its_cursors(view, earlier):
    view.kind = "o" * 100
    for event in earlier:
        view.gets(event)
    merge = ("--merge-source", "/north", "--into", "/west")
    assert "cursors: 1" in command(*merge, "--dry-run")
    assert "cursors: 1" in command(*merge)
    assert view.gets((WEST, 4), (WEST, 6), (SOUTH, 8)) == [6]
    assert AggregateCursor.objects.count() == 2


def test_a_merge_warns_of_replays_while_events_of_the_former_source_are_stored(view):
    view.gets((NORTH, 5))
    assert "WARNING" in command("--merge-source", "/north", "--into", "/west")
    assert "WARNING" not in command("--merge-source", "/south", "--into", "/west")


def test_a_producer_that_moves_out_of_the_project_takes_its_cursors_along(view):
    view.gets((Own(), 5))
    command("--merge-source", "(own)", "--into", "/north")
    assert view.gets((NORTH, 4), (NORTH, 6)) == [6]


def test_a_renamed_sender_keeps_the_cursors_of_aggregates_without_a_type(view):
    process_once("view", foreign(aggregate_id="7", sequence=5, source="/north"))
    command("--merge-source", "/north", "--into", "/west")
    late = foreign(aggregate_id="7", sequence=4, source="/west", is_received=True)
    assert process_once("view", late) is Processed.STALE


def test_merged_consumers_keep_their_sources_apart(view):
    view.gets((NORTH, 20))
    view.gets((SOUTH, 2))
    AggregateCursor.objects.update(consumer="former")
    view.gets((SOUTH, 5))
    view.gets((NORTH, 10))
    merge_consumer("default", "former", "view")
    assert view.gets((NORTH, 19), (SOUTH, 4), (SOUTH, 6)) == [6]


def test_a_sequence_is_repeated_only_within_one_source(view, caplog):
    caplog.set_level(logging.INFO, "django_outbox")
    view.gets((NORTH, 2), (Own(), 2), (SOUTH, 1), (SOUTH, 3))
    view.gets((SOUTH, 2), (SOUTH, 1))
    events = [each.event for each in caplog.records if "as stale" in each.msg]
    assert events == ["stale_dropped", "sequence_repeated"]
