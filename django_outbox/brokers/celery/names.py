"""The names of this package's Celery tasks, and how often beat calls them."""

from typing import Final

RELAY_TASK: Final = "django_outbox.tasks.relay"
CHORD_TASK: Final = "django_outbox.tasks.check_chord"
PRUNE_TASK: Final = "django_outbox.tasks.prune"
WAKE_UP_TASK: Final = "django_outbox.tasks.wake_up"

#: The seconds between two runs of the prune task.
PRUNE_INTERVAL: Final = 600.0
#: The longest time for one call of the prune task, in seconds.
PRUNE_SECONDS: Final = 20.0
PURGE_ADVICE: Final = (
    "A purge does not remove the calls of durable tasks. They are stored in the outbox, and will be sent"
    " again. To remove them, run: manage.py outbox_discard --task NAME --status pending --reason REASON"
)


#: The options that decide whether a call reaches a worker, and for how long it may run there.
ROUTING_OPTIONS: Final = (
    "queue",
    "exchange",
    "routing_key",
    "priority",
    "delivery_mode",
    "time_limit",
    "soft_time_limit",
)
