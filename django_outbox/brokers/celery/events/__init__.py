"""Events that are sent through Celery's broker, with their queues, retries and dead letters."""
