"""The recipe on the page about locks and deadlines, in a project of its own."""

import re

import pytest

from tests.support.pages import DOCS, section, set_up
from tests.support.small_project import SETTINGS, small_project
from tests.support.tasks import PACKAGE

PAGE = section("howto/django-tasks.md", "Locks and deadlines")
GUIDE = (DOCS / "howto/django-tasks.md").read_text("utf-8")
BACKEND = re.findall(r"```python\n(.*?)```", GUIDE, re.DOTALL)[0]
FILES = dict(re.findall(r":caption: (\S+).*?\n\n(.*?)```", PAGE, re.DOTALL))
SESSION = "\n".join(re.findall(r"^>>> (.+)$", PAGE, re.MULTILINE))
COMMANDS = [f"$ {each}" for each in re.findall(r"^\$ python manage.py (.+)$", PAGE, re.MULTILINE)]
[HAS_EXPIRED] = re.findall(r"```python\n(from django_outbox.exceptions.*?)```", PAGE, re.DOTALL)
RESULT = f"""
from django_outbox.models import OutboxMessage
from shop.tasks import send_login_code

result = send_login_code.get_result(str(OutboxMessage.objects.latest("id").message_id))
{HAS_EXPIRED}
assert has_expired
"""


@pytest.mark.thorough
def test_the_recipe_runs_the_locked_tasks_and_not_the_late_one(tmp_path):
    with small_project(tmp_path, "sqlite") as project:
        settings = (
            SETTINGS + 'INSTALLED_APPS = ["shop"]\ndel OUTBOX_ENCRYPTION\n' + set_up() + BACKEND
        )
        project.write("settings.py", settings)
        project.write("shop/tasks.py", FILES["shop/tasks.py"].replace("django.tasks", PACKAGE))
        output = project.run("$ migrate", SESSION, *COMMANDS, RESULT)
    assert output.count("Synchronised account 7") == 2
    assert "Sent a code" not in output
