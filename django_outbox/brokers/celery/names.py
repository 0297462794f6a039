"""The names of this package's Celery tasks, and how often beat calls them."""

from typing import Final

RELAY_TASK: Final = "django_outbox.tasks.relay"
PRUNE_TASK: Final = "django_outbox.tasks.prune"
WAKE_UP_TASK: Final = "django_outbox.tasks.wake_up"

#: The seconds between two runs of the prune task.
PRUNE_INTERVAL: Final = 600.0
