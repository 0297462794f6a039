"""Events that are sent through Celery's broker: their format, their queues, and how they are read."""
