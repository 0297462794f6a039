"""A stopping worker of Celery 5.7 may read no more results, so each must fit into its pool's pipe."""

import pytest

from tests.support.databases import on_postgresql
from tests.support.observed import open_site, site

__all__ = ["open_site", "site"]

pytestmark = [on_postgresql, pytest.mark.canary]
#: Half of the pipe's buffer on Linux. The rest is for a project's own frames.
LARGEST = 32 * 1024


def test_a_failure_reaches_the_main_process_with_the_tasks_frames_but_without_ours(site):
    site.worker("prefork", 1, "--include", "tests.transports.measuring")
    calls = [
        site.call("retry").send("atomic", {"retries": 1, "countdown": 600}),
        site.call("failure").make_raise().send(),
        site.call("ignore").send(kwargs={"ending": "ignore"}),
        site.call("reject").send(kwargs={"ending": "reject"}),
    ]

    reports = {each.id: each.wait_for("reported").steps("reported")[0] for each in calls}

    assert [name for name, report in reports.items() if report["size"] > LARGEST] == []
    for call in calls:
        assert reports[call.id]["functions"][0] == "work"
        assert ", in work\n" in reports[call.id]["text"]
    assert ", in work\n" in site.app.backend.get_task_meta("failure")["traceback"]
