"""A Celery app without tasks, which does not set Django up itself."""

import os

from celery import Celery

app = Celery("bare", broker=os.environ["CHILD_BROKER"])
