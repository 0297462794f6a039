"""The steps of docs/howto/uninstall.md work in a project that uses Celery."""

import re

import pytest

from tests.docs.celery_project_page import (
    WORKER,
    enqueue,
    follow_the_page,
    project,
    wait_for_entries,
)
from tests.support.pages import section

__all__ = ["project"]


@pytest.mark.full
@pytest.mark.thorough
@pytest.mark.parametrize("project", ["redis"], indirect=True)
def test_the_last_event_is_handled_and_the_tables_are_dropped(project):
    follow_the_page(project)
    project.python(enqueue("last"))
    project.start("worker", f"{WORKER} -c 1")
    project.reader.do(section("howto/uninstall.md", "Finish the work with Celery"))
    wait_for_entries(project, ["last"])
    project.stop("worker")
    dropping = section("howto/uninstall.md", "Drop the tables")
    project.reader.do(re.sub(r".*django_outbox_webhooks.*\n", "", dropping))  # Not installed here.
    assert project.query("SELECT tablename FROM pg_tables WHERE tablename ~ 'outbox'") == []
