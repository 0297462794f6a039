"""The message of a test that fails because Celery or kombu has changed a private detail."""

import celery
import kombu


def changed(what):
    versions = f"Celery {celery.__version__} or kombu {kombu.__version__}"
    return f"{versions} changed {what}: update django_outbox/brokers/celery/compat.py"
