"""The settings of the project in bench_pressure.py."""

from tests.benchmarks.traffic_settings import DATABASES, INSTALLED_APPS, SECRET_KEY, env

__all__ = ["DATABASES", "INSTALLED_APPS", "OUTBOX", "SECRET_KEY"]

OUTBOX = {"CELERY": {"APP": "tests.benchmarks.pressure_project:app"}}
_way = env.json("BENCH_RUN")["way"]
if _way != "plain":
    INSTALLED_APPS = [*INSTALLED_APPS, "django_outbox"]
if _way == "durable":
    OUTBOX["CELERY"]["DURABLE"] = ["#"]
if env.json("BENCH_RUN")["ages"]:
    OUTBOX["CELERY"]["TICK"] = env.int("BENCH_TICK", 3600)
