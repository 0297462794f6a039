"""The work that this package does inside Celery's workers.

The modules beside the folders connect a worker and its main process to that work. Code that a caller
or a publisher needs too is in ``brokers.celery``.
"""
