"""The examples of the guides to erasure, and a project that uses them."""

import re

from tests.integration.encryption.conftest import entry
from tests.support.pages import CELERY_APP, DOCS
from tests.support.small_project import SETTINGS

TEXT = (DOCS / "howto/erase-a-person.md").read_text("utf-8")
PAGE, BACKUPS = TEXT.split("\n## Backups and copies of the database\n")
EXAMPLE = r"```python\n# ([^\n]+)\n(.*?)```"
EXAMPLES = dict(re.findall(EXAMPLE, PAGE, re.DOTALL))

UID = re.search(r"customer:([0-9a-f-]{36})", PAGE)[1]
CREATE = f"""
from crm.models import Customer
Customer.objects.create(uid="{UID}", email="bob@example.com")
"""


def write_examples(project, more_settings=""):
    project.env |= {"OUTBOX_SUBJECTS_KEYRING": entry("s1"), "ERASURE_JOURNAL": "journal"}
    from_env = 'OUTBOX_ENCRYPTION["KEYRINGS_FROM_ENV"] = True\n'
    project.write("settings.py", SETTINGS + from_env + EXAMPLES["settings.py"] + more_settings)
    for name in ("crm/models.py", "crm/events.py"):
        project.write(name, EXAMPLES[name])


def write_examples_with_the_receiver(project, **outbox):
    """Write the examples, and the consumer task with which another service follows erasures."""
    write_examples(project, f"OUTBOX = { {'CELERY': {'APP': 'crm.app:app'}, **outbox} }")
    project.write("crm/app.py", CELERY_APP)
    project.write("crm/tasks.py", EXAMPLES["tasks.py in the other service"])
