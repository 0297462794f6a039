"""The settings of the project in bench_traffic.py, which keeps the defaults of Django and Celery."""

import environ

env = environ.Env()
SECRET_KEY = "only-for-benchmarks"
DATABASES = {"default": env.db()}
if DATABASES["default"]["ENGINE"].endswith("mysql"):
    import pymysql

    pymysql.install_as_MySQLdb()
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes"]
if env.json("BENCH_RUN")["way"] == "outbox":
    INSTALLED_APPS += ["django_outbox"]
    OUTBOX = {"CELERY": {"APP": "tests.benchmarks.traffic_project:app"}}
    if env.json("BENCH_RUN").get("durable"):
        OUTBOX["CELERY"]["DURABLE"] = ["#"]
