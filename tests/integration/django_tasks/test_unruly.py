"""Tasks that hang or close their connection, on the database transport."""

import time

import pytest
from django.core.management import CommandError, call_command
from django.db import close_old_connections

from django_outbox.exceptions import PartlyCommitted
from django_outbox.models import ProcessedMessage
from tests.support.databases import on_mysql
from tests.support.deliveries import SETTINGS, consume, make_due
from tests.support.early_commits import commit_early
from tests.support.tasks import task
from tests.support.threads import PATIENCE

from .tasks import FAILED


@task
def hang():
    time.sleep(PATIENCE)


@task
def close_at_the_end():
    close_old_connections()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("unruly", "error"), [(hang, "TimeLimitExceeded"), (close_at_the_end, "TransactionMisused")]
)
def test_each_attempt_counts_and_stores_its_error(project, outbox_settings, unruly, error):
    outbox_settings(**SETTINGS, CONSUMERS={"MAX_ATTEMPTS": 2, "TIMEOUT": 0.3})
    result = unruly.enqueue()
    for _ in range(2):
        consume()
        make_due()
    result.refresh()
    assert result.status == FAILED
    assert [each.exception_class.__name__ for each in result.errors] == [error] * 2


@task
def interrupt():
    raise KeyboardInterrupt


def test_a_keyboard_interrupt_from_a_task_does_not_end_the_relay(project, outbox_settings):
    outbox_settings(MAX_ATTEMPTS=1)
    result = interrupt.enqueue()
    with pytest.raises((CommandError, KeyboardInterrupt)) as ended:
        call_command("outbox_relay", "--once")
    result.refresh()
    assert (ended.type, result.status) == (CommandError, FAILED)


def test_a_keyboard_interrupt_from_a_task_is_a_failed_attempt(project, outbox_settings):
    outbox_settings(**SETTINGS, CONSUMERS={"MAX_ATTEMPTS": 1})
    result = interrupt.enqueue()
    try:
        consume()
    except KeyboardInterrupt:
        pytest.fail("The task stopped the worker.")
    result.refresh()
    assert result.status == FAILED


@task
def truncate():
    commit_early()


@on_mysql
def test_a_task_that_commits_early_fails_at_once(database, run):
    result = truncate.enqueue()
    assert run() == []
    result.refresh()
    assert result.status == FAILED
    assert [each.exception_class for each in result.errors] == [PartlyCommitted]
    assert not ProcessedMessage.objects.exists()
