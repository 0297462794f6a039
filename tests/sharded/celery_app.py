import os

from celery import Celery

from django_outbox.contrib.celery import add_periodic_tasks

app = Celery("shop", broker=os.environ["BROKER"])
add_periodic_tasks(app)
