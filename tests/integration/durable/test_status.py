"""The status says which queue and which task is behind, wherever the calls are stored."""

import pytest
from django.core.management import CommandError
from django.utils import timezone

from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring.status import collect_status
from tests.support.databases import on_every_database
from tests.support.stored_calls import HOUR, delivered, in_outbox, run, worker

pytestmark = pytest.mark.usefixtures("durable")


def problems(code):
    return [each for each in diagnose(collect_status(with_brokers=False)) if each.code == code]


@pytest.mark.parametrize("queue", ["mail", "other"])
def test_max_age_covers_calls_that_wait_for_a_worker(queue):
    worker("celery@one", queue)
    delivered(available_at=timezone.now() - HOUR)
    run("outbox_stats", "--max-age", "2h")
    with pytest.raises(CommandError) as raised:
        run("outbox_stats", "--max-age", "5m")
    assert raised.value.returncode == 2
    run("outbox_pause", "--consumer", "celery-tasks", "--reason", "upgrade")
    run("outbox_stats", "--max-age", "5m")


@on_every_database
def test_calls_without_a_delivery_count_for_their_task_and_queue():
    delivered()
    in_outbox(number=2, available_at=timezone.now() - HOUR)
    in_outbox(number=4, available_at=timezone.now() + HOUR)
    in_outbox(number=5, is_paused=True)
    tallies = collect_status(with_brokers=False).tallies["task", "shop.mail"]
    assert [tallies[each].count.number for each in ("due", "postponed", "paused")] == [3, 4, 5]
    [problem] = problems("no_consumer")
    assert problem.level == "error"
    assert "'mail', and 3 calls" in problem.summary
