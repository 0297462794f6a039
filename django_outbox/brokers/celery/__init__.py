"""The Celery integration.

It sends task calls through the outbox, publishes events as task messages, runs tasks as consumers,
and receives events inside a worker.
"""
