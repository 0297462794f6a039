"""Find out whether this process runs a project's tests."""

from __future__ import annotations

import sys


def is_running_tests() -> bool:
    """Return whether Django's test environment is set up, as it is before the test databases are migrated."""
    # setup_test_environment() creates mail.outbox. So does the locmem backend, which needs no django.test.
    has_mail_outbox = hasattr(sys.modules.get("django.core.mail"), "outbox")
    return has_mail_outbox and "django.test.utils" in sys.modules
