"""The settings of the sender or the receiver in bench_services.py."""

import json
import os
from types import SimpleNamespace

import environ

RUN = SimpleNamespace(**json.loads(os.environ["BENCH_RUN"]))
SECRET_KEY = "only-for-benchmarks"
DATABASES = {"default": environ.Env().db()}
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes"]
if RUN.way == "outbox":
    INSTALLED_APPS += ["django_outbox"]
    OUTBOX = {
        "SOURCE": f"/{RUN.service}",
        "TOPOLOGY": {"EXCHANGE": RUN.queue},
        "CELERY": {"APP": "tests.benchmarks.services_project:app"},
    }
    if RUN.service == "sender":
        OUTBOX["CELERY"]["SEND_TO"] = {RUN.queue: ["order.*"]}
    else:
        OUTBOX["CELERY"]["RECEIVE_FROM"] = [RUN.queue]
