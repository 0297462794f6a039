"""The Celery app, which is used only if ``OUTBOX_CELERY_URL`` is set.

Install the extra ``[celery]`` and put the broker's URL into ``.env``, for example
``OUTBOX_CELERY_URL=amqp://guest:guest@127.0.0.1//``. A ``redis://`` URL needs ``celery[redis]``.
Then run::

    python manage.py migrate
    celery -A example_project worker
    celery -A example_project beat
"""

import os

from celery import Celery

from django_outbox.contrib.celery import add_periodic_tasks

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "example_project.settings")

app = Celery("example_project")
app.config_from_object("django.conf:settings", namespace="CELERY")
# Most projects pass no list. Here, billing's tasks.py holds Django's tasks and not Celery's.
app.autodiscover_tasks(["example_project.ledger"])
add_periodic_tasks(app)
