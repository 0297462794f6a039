"""The example of docs/howto/kms.md works against Vault, and so does a rotation in a running process."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.docs.encrypted_fields_page import example
from tests.support import kms
from tests.support.small_project import SETTINGS, small_project

PAGE = (Path(__file__).parents[2] / "docs/howto/kms.md").read_text("utf-8")

ROTATE = """
from pathlib import Path
from django.core.management import call_command
from django.db import connection
from django_outbox.encryption import keyring
from tests.support.threads import wait_until
from crm.models import Customer

Customer.objects.create(name="Ada", tax_id="123", notes="first")
path = Path("default.keys")
old, new = path.read_text().split()
Path("next").write_text(f"{old.replace('primary', 'retired')} {new.replace('retired', 'primary')}")
Path("next").replace(path)
wait_until(lambda: keyring().primary.kid == "2027a", "the keyring is reloaded")
call_command("outbox_reencrypt")
assert connection.cursor().execute("SELECT notes FROM crm_customer").fetchone()[0].startswith("ob1.g.2027a.")
assert Customer.objects.get(tax_id="123").notes == "first"
"""


@pytest.mark.thorough
def test_the_example_and_a_rotation(tmp_path):
    settings = re.search(r"```python\n# settings.py\n(.*?)```", PAGE, re.DOTALL)[1]
    with kms.vault(tmp_path) as vault, small_project(tmp_path, "sqlite", "crm") as project:
        project.env |= {"VAULT_ADDR": vault.options(vault.port)["URL"]}
        project.env |= {"VAULT_TOKEN": kms.VAULT_TOKEN}
        project.write(
            "settings.py", f"{SETTINGS}{settings}OUTBOX_ENCRYPTION['RELOAD_INTERVAL'] = 0.1"
        )
        project.write("crm/models.py", example("crm/models.py"))
        page = PAGE.replace("--wrap shop", f"--wrap {vault.create()}")
        steps = [
            "from django.core.management import call_command\n"
            f"with open({file!r}, 'a') as out: call_command(*{command.split()}, stdout=out)"
            for command, file in re.findall(r"manage\.py (outbox_keys .*) >> ([\w.]+)", page)
        ]
        assert len(steps) == 3
        startup = re.search(r"```python\n# At the end of wsgi.py.*?\n(.*?)```", PAGE, re.DOTALL)[1]
        project.run(*steps, startup, "$ makemigrations crm", "$ migrate -v0", ROTATE)
