"""Route and send wake-ups. The work that a woken worker does is in ``celery_workers.passes``."""
