"""The settings of the project in bench_pressure.py."""

from tests.benchmarks.traffic_settings import DATABASES, INSTALLED_APPS, SECRET_KEY

__all__ = ["DATABASES", "INSTALLED_APPS", "OUTBOX", "SECRET_KEY"]

OUTBOX = {"CELERY": {"APP": "tests.benchmarks.pressure_project:app"}}
