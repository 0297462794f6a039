from celery import Celery

from django_outbox.contrib.celery import add_periodic_tasks

app = Celery("studio", broker="memory://", include=["studio.tasks"])
add_periodic_tasks(app)
