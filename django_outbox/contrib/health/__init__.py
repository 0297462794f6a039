"""Health checks for the outbox: a JSON view, and a check for django-health-check."""
