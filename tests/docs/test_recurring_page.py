"""The examples on the page about schedules, in a project of their own."""

import re
from pathlib import Path

import pytest

from tests.support.pages import set_up
from tests.support.small_project import SETTINGS, small_project
from tests.support.tasks import PACKAGE

PAGE = (Path(__file__).parents[2] / "docs/howto/recurring.md").read_text("utf-8")
FILES = re.findall(r":caption: (\S+).*?\n\n(.*?)```", PAGE, re.DOTALL)
MIGRATE, WORKER = re.findall(r"^\$ python manage.py (.+)$", PAGE, re.MULTILINE)
[TEST] = re.findall(r"```python\n(outbox.run_schedule.*?)```", PAGE, re.DOTALL)
TESTS = f"""
from datetime import UTC, datetime
from django.test import TestCase
from django_outbox.testing import OutboxTestMixin

class ScheduleTests(OutboxTestMixin, TestCase):
    def test_without_a_time(self):
        self.outbox.run_schedule("sales-report")

    def test_of_the_page(self):
        exec({TEST!r}, globals(), {{"outbox": self.outbox}})
"""
A_NIGHT_PASSES = """
from django.db.models import F
from django_outbox.models import Schedule, ScheduleTiming

Schedule.objects.update(handled_until=0)
ScheduleTiming.objects.filter(name="sales-report").update(next_due=F("next_due") - 86400)
"""


@pytest.mark.thorough
def test_the_schedules_are_discovered_and_their_tests_pass(tmp_path):
    with small_project(tmp_path, "sqlite") as project:
        settings = SETTINGS + "INSTALLED_APPS = []\ndel OUTBOX_ENCRYPTION\n" + set_up()
        files = {"shop/settings.py": settings, "shop/tests.py": TESTS}
        for path, text in FILES:
            files[path] = files.get(path, "") + text.replace("django.tasks", PACKAGE)
        files["settings.py"] = files.pop("shop/settings.py")
        for path, text in files.items():
            project.write(path, text)
        once = f"$ {WORKER} --once"
        assert "The sales report for" in project.run(f"$ {MIGRATE}", once, A_NIGHT_PASSES, once)
        output = project.run("$ test shop")
        assert "Ran 2 tests" in output
        assert "The sales report for" in output
        assert "W172" not in output
        schedules = tmp_path / "shop/outbox_schedules.py"
        schedules.write_text(schedules.read_text().replace("30 2 * * *", "30 25 * * *"))
        assert "django_outbox.E170" in project.run("$ check", fails=True)
