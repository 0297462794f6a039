"""Helpers for tests that depend on the version of Celery or kombu."""

import celery
import kombu
import pytest


def changed(what):
    versions = f"Celery {celery.__version__} or kombu {kombu.__version__}"
    return f"{versions} changed {what}: update django_outbox/brokers/celery/compat.py"


can_spawn = pytest.mark.skipif(
    celery.VERSION[:2] < (5, 7), reason="worker_pool_start_method needs Celery 5.7"
)
#: The settings of an app whose prefork pool spawns its processes.
SPAWNING = {"worker_pool_start_method": "spawn", "worker_proc_alive_timeout": 60}
