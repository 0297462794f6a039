"""The recipes for backups in docs/howto/erase-a-person.md run with real copies of a database."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.erasure_page import BACKUPS, CREATE, EXAMPLE, UID, write_examples_with_the_receiver
from tests.support.small_project import small_project

EXAMPLES = dict(re.findall(EXAMPLE, BACKUPS, re.DOTALL))
REFRESH = re.search(r"```sh\n(.*?)```", BACKUPS, re.DOTALL)[1]
MANAGE = "from django.core.management import execute_from_command_line as run; run()"
ERASE = f"$ outbox_erase customer:{UID} --noinput"
SHOW = "from crm.models import *; print('read', repr(Customer.objects.get().email))"
COME_BACK = f"""
from crm.tasks import follow_the_sender
from django_outbox.consumers.registry import consumers_for
from django_outbox.encryption import is_erased
from django_outbox.testing import make_message
topic, payload = "privacy.subject_began_anew", {{"kind": "customer", "id": "{UID}"}}
# Order holds only within one consumer.
assert consumers_for(topic) == consumers_for("privacy.subject_erased") != []
follow_the_sender(make_message(topic, payload))
assert not is_erased("customer:{UID}")
"""


@pytest.mark.thorough
def test_staging_and_tests_leave_production_alone(tmp_path):
    with small_project(tmp_path, "sqlite", "django_outbox", "crm") as project:
        write_examples_with_the_receiver(project)
        project.write("manage.py", MANAGE)
        project.write("test_settings.py", EXAMPLES["test_settings.py"])
        project.run("$ makemigrations crm", "$ migrate", CREATE)
        production = project.env

        def copy(name, **env):
            shutil.copy(tmp_path / "backup", tmp_path / name)
            project.env = production | {"DATABASE_URL": f"sqlite:///{tmp_path / name}", **env}

        shutil.copy(tmp_path / "db.sqlite3", tmp_path / "backup")
        copy("tests", DJANGO_SETTINGS_MODULE="test_settings")
        project.run(ERASE, COME_BACK)
        assert not (tmp_path / "journal").exists()

        copy("shares-the-journal")
        project.run(ERASE)
        project.env = production
        label = re.search(
            r"--dismiss-from (\w+)", project.run("$ outbox_erase --again", fails=True)
        )
        printed = project.run(f"$ outbox_erase --again {label[0]}", SHOW, ERASE)
        assert "read 'bob@example.com'" in printed

        before = sorted((tmp_path / "journal").rglob("*"))
        copy("staging", ERASURE_JOURNAL="own-journal", PRODUCTION_JOURNAL="journal")
        env = project.env | {"PATH": f"{Path(sys.executable).parent}:{project.env['PATH']}"}
        subprocess.run(["sh", "-ec", REFRESH], cwd=tmp_path, env=env, check=True, timeout=120)
        printed = project.run("$ check --database default", SHOW)
        assert "read <erased>" in printed
        assert "django_outbox_encryption" not in printed
        assert sorted((tmp_path / "journal").rglob("*")) == before
