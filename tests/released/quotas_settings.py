"""The settings of locks.py, with a column that is in the first phase of its conversion."""

from locks_settings import *  # noqa: F403
from locks_settings import INSTALLED_APPS, OUTBOX_ENCRYPTION

INSTALLED_APPS = [*INSTALLED_APPS, "courier"]
OUTBOX_ENCRYPTION = OUTBOX_ENCRYPTION | {"WRITE_PLAINTEXT": ["courier.recipient.email"]}
