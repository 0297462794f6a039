"""If a library has renamed private names, events are still handled, but durable tasks refuse to start."""

from importlib.metadata import version
from pathlib import Path

import pytest

from django_outbox.models import Delivery
from tests.support.children import python_path
from tests.support.renamed import rename
from tests.support.woken import woken
from tests.support.workers import workers

__all__ = ["woken", "workers"]

OTHERS = """
    contents active_requests reserved_requests task_consumer pool_cls num_processes consume_from
    _delivered _q_for_pri create_task_handler strategies current_process_index
    _live_receivers resolve_all query_router channel_errors _should_have_exited
"""


@pytest.mark.full_except("celery")
@pytest.mark.parametrize(
    ("packages", "names", "database"),
    [
        pytest.param("celery", "task_buckets", "postgresql", id="task_buckets"),
        pytest.param("celery kombu billiard", OTHERS, "postgresql", id="celery"),
        pytest.param("django pymysql", "_commit errors_occurred close_at _sock", "mysql", id="db"),
    ],
    indirect=["database"],
)
def test_events_are_handled_and_each_name_is_logged(woken, tmp_path, packages, names):
    rename(tmp_path, packages, names)
    worker = woken.worker(PYTHONPATH=python_path(tmp_path, Path(__file__).parents[2]))
    ids = []
    for topic in ("order.changed", "limited.changed", "invoice.issued"):
        ids += woken.send(topic, {})
        assert woken.handled(len(ids)) == ids
    assert {each.attempts for each in Delivery.objects.all()} == {1}
    for package in packages.split():
        assert f"{package} {version(package)} has no {package}." in worker.text
    errors = "".join(line for line in worker.text.splitlines() if "ERROR/" in line)
    assert [name for name in names.split() if f".{name}, " not in errors] == []


def test_a_worker_with_durable_tasks_exits_and_names_the_version(woken, tmp_path):
    names = "_loc __trace__ hybrid_to_proto2 _announce_revoked task_buckets should_terminate"
    rename(tmp_path, "celery", names)
    woken.outbox["CELERY"]["DURABLE"] = ["#"]
    log, path = tmp_path / "worker.log", python_path(tmp_path, Path(__file__).parents[2])
    worker = woken.worker(f"--logfile={log}", ready="does not start", PYTHONPATH=path)
    assert worker.wait() == 1
    for text in (worker.text, log.read_text()):
        assert f"celery {version('celery')} has no" in text
        assert [name for name in names.split() if f".{name}, " not in text] == []
