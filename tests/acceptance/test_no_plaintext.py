"""With a keyring and default settings, no table of the example project has a personal value."""

import json
import os
import subprocess
import sys
from pathlib import Path

from tests.integration.encryption.conftest import entry

ROOT = Path(__file__).parents[2]
PROGRAM = """
import django
django.setup()
from tests.acceptance.plaintext_scenario import main
main()
"""


def test_no_table_has_a_personal_value(tmp_path):
    environment = {
        "PATH": os.environ["PATH"],
        "DJANGO_SETTINGS_MODULE": "example_project.settings",
        "DATABASE_URL": f"sqlite:///{tmp_path}/db.sqlite3",
        "DEBUG": "false",
        "SECRET_KEY": "for this test",
        "ALLOWED_HOSTS": "testserver",
        "OUTBOX_KEYRING": entry("a"),
        "OUTBOX_INDEX_KEYRING": entry("i1"),
        "SEND_RECEIPTS": "true",
    }
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM],
        env=environment,
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    assert "To: ponmlk@example.com" in done.stdout, "the mail was sent"
    by_default, turned_off, reencrypted = json.loads(done.stdout.splitlines()[-1])
    assert by_default == []
    # The search does find plaintext, including the base64 of a Celery call.
    assert turned_off == [
        "django_outbox_externalcall",
        "django_outbox_outboxmessage",
        "django_outbox_storedresponse",
    ]
    assert reencrypted == []
