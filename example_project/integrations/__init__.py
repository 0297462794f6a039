"""Optional integrations, which environment variables turn on. The two services need none of them.

Each module has a function ``configure()``, which changes the settings. In your own project, write the
same values directly into ``settings.py``.
"""

from typing import Any

import environ

from example_project import mongodb
from example_project.integrations import brokers, django_tasks, mail, orders, stripe, webhooks


def configure(settings: dict[str, Any], env: environ.Env) -> None:
    """Apply each integration. The later ones add to the publishers and routes of ``brokers``."""
    for integration in (mongodb, brokers, django_tasks, mail, stripe, webhooks, orders):
        integration.configure(settings, env)
