"""The examples on the page about schedules, in a project of their own."""

import re
from pathlib import Path

import pytest

from tests.support.small_project import SETTINGS, small_project
from tests.support.tasks import PACKAGE

PAGE = (Path(__file__).parents[2] / "docs/howto/recurring.md").read_text("utf-8")
PROJECT = """
INSTALLED_APPS = ["django_outbox", "shop"]
TASKS = {"default": {"BACKEND": "django_outbox.django_tasks.OutboxBackend"}}
"""


@pytest.mark.thorough
def test_the_schedules_are_discovered_and_their_tests_pass(tmp_path):
    with small_project(tmp_path, "sqlite") as project:
        project.write("settings.py", SETTINGS + PROJECT)
        for path, text in re.findall(r":caption: (\S+)\n\n(.*?)```", PAGE, re.DOTALL):
            project.write(path, text.replace("django.tasks", PACKAGE))
        output = project.run("$ test shop")
        assert "Ran 2 tests" in output
        assert "The sales report for" in output
        assert "W172" not in output
        schedules = tmp_path / "shop/outbox_schedules.py"
        schedules.write_text(schedules.read_text().replace("30 2 * * *", "30 25 * * *"))
        assert "django_outbox.E170" in project.run("$ check", fails=True)
