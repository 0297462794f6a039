"""``outbox_relay`` where it cannot work: one line that says what to do, and no traceback."""

import pytest
from django.core.management import CommandError, call_command
from django.db import transaction

from django_outbox import enqueue
from django_outbox.models import RelayProcess
from django_outbox.publishers import locmem
from tests.support.aliases import set_up
from tests.support.databases import (
    on_databases,
    on_every_database,
    on_postgresql_and_mysql,
)
from tests.support.outages import database_away, tables_missing


@on_every_database
@pytest.mark.parametrize("arguments", [[], ["--once"]])
def test_outbox_relay_says_to_run_migrate_if_the_tables_are_missing(database, arguments):
    with tables_missing(), pytest.raises(CommandError, match="migrate"):
        call_command("outbox_relay", *arguments)


@on_postgresql_and_mysql
def test_outbox_relay_once_fails_instead_of_waiting_if_the_database_is_down(database):
    with database_away(), pytest.raises(CommandError, match="database is unavailable"):
        call_command("outbox_relay", "--once")


def test_tasks_and_no_tasks_split_events_and_task_queues_between_relays(database):
    events, mails, reports = "invoice.issued", "django-task.mails.send", "django-task.big.reports.x"
    with transaction.atomic():
        for topic in (events, mails, reports):
            enqueue(topic, {})
    for arguments, topic in ((["--no-tasks"], events), (["--tasks", "big reports"], reports)):
        locmem.outbox.clear()
        call_command("outbox_relay", "--once", *arguments)
        assert [message.topic for message in locmem.outbox] == [topic]
    assert RelayProcess.objects.get().topics == "django-task.big.reports.#"
    call_command("outbox_relay", "--once", "--tasks")
    assert locmem.outbox[-1].topic == mails


@on_databases("mysql", "sqlite")
def test_a_relay_does_not_start_with_wakeup_notify_on_a_database_that_lacks_it(
    database, outbox_settings
):
    outbox_settings(WAKEUP="notify")
    with pytest.raises(CommandError, match="'WAKEUP'"):
        call_command("outbox_relay", skip_checks=True)


@on_every_database
def test_a_relay_does_not_start_without_autocommit(database):
    with set_up(AUTOCOMMIT=False), pytest.raises(CommandError, match="'AUTOCOMMIT'"):
        call_command("outbox_relay", "--once", skip_checks=True)
