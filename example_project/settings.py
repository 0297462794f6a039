"""The example's settings. ``SERVICE`` chooses billing or the ledger: see README.md."""

from pathlib import Path
from typing import Any

import environ
from django.core.exceptions import ImproperlyConfigured

from example_project import integrations, mongodb
from example_project.django_settings import *  # noqa: F403 - they are settings too
from example_project.django_settings import INSTALLED_APPS
from example_project.keys import read_variables, use_development_keys

BASE_DIR = Path(__file__).resolve().parent.parent

env = environ.Env()
SERVICE = env.str("SERVICE", default="")
if SERVICE not in ("billing", "ledger", ""):
    raise ImproperlyConfigured(f"SERVICE is {SERVICE!r}. Set it to billing or ledger, or unset it.")
read_variables(BASE_DIR / f"{SERVICE}.env")

DEBUG = env.bool("DEBUG", default=True)
SECRET_KEY = env.str("SECRET_KEY", default="example-for-development" if DEBUG else env.NOTSET)
ALLOWED_HOSTS = env.list("ALLOWED_HOSTS", default=[])
DEVELOPMENT_KEYS = None
if DEBUG and "OUTBOX_KEYRING" not in env:
    DEVELOPMENT_KEYS = BASE_DIR / f"{SERVICE or 'development'}.keys"
    use_development_keys(DEVELOPMENT_KEYS)

database_url = env.str("DATABASE_URL", default=f"sqlite:///{BASE_DIR}/{SERVICE or 'db'}.sqlite3")
parse_url = mongodb.database if database_url.startswith("mongodb") else env.db_url_config
DATABASES: dict[str, dict[str, Any]] = {"default": parse_url(database_url)}
if DATABASES["default"]["ENGINE"] == "django.db.backends.sqlite3":
    # Make writers wait for each other instead of failing, and let readers continue meanwhile.
    DATABASES["default"]["OPTIONS"] = {
        "transaction_mode": "IMMEDIATE",
        "timeout": 30,
        "init_command": "PRAGMA journal_mode=WAL; PRAGMA synchronous=NORMAL;",
    }

INSTALLED_APPS += ["django_outbox", "django_outbox.encryption"]
OUTBOX: dict[str, Any] = {"SOURCE": f"/example/{SERVICE or 'billing'}"}
OUTBOX_ENCRYPTION: dict[str, Any] = {"KEYRINGS_FROM_ENV": True}
# Mask personal data in error pages and error e-mails, which show POST data and local variables.
DEFAULT_EXCEPTION_REPORTER_FILTER = "django_outbox.encryption.debug.MaskingReporterFilter"

if SERVICE:
    CELERY_BROKER_URL = env.str("OUTBOX_CELERY_URL", default="amqp://guest:guest@127.0.0.1:5672//")
    # With the same default queue, the services would take each other's task calls.
    CELERY_TASK_DEFAULT_QUEUE = f"example.{SERVICE}"
    OUTBOX["CELERY"] = {"APP": "example_project.celery:app"}

if SERVICE == "billing":
    INSTALLED_APPS += ["example_project.billing"]
    OUTBOX["CELERY"]["SEND_TO"] = {"example.invoices": ["invoice.*"]}
    OUTBOX["CELERY"]["RECEIVE_FROM"] = ["example.bookings"]

if SERVICE == "ledger":
    INSTALLED_APPS += ["example_project.ledger"]
    OUTBOX["CELERY"]["RECEIVE_FROM"] = ["example.invoices"]
    OUTBOX["CELERY"]["SEND_TO"] = {"example.bookings": ["entry.*"]}
    OUTBOX["CELERY"]["DURABLE"] = ["#"]
    OUTBOX["AUTODISCOVER_EXCLUDE"] = ["example_project.ledger.consumers"]  # The tasks replace them.
    OUTBOX_ENCRYPTION["TOPIC_KEYS"] = {"invoice.issued": "INVOICE_KEYS"}

LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "formatters": {"line": {"format": "{asctime} {levelname} {name}: {message}", "style": "{"}},
    "handlers": {"console": {"class": "logging.StreamHandler", "formatter": "line"}},
    "loggers": {
        "django_outbox": {"handlers": ["console"], "level": env.str("LOG_LEVEL", default="INFO")}
    },
}

# Without SERVICE, one project has both apps and needs no broker. Only it has the optional integrations.
SEND_RECEIPTS = SEND_WEBHOOKS = TAKE_ORDERS = False
STRIPE_WEBHOOK_SECRET = ""
if not SERVICE:
    INSTALLED_APPS += ["example_project.billing", "example_project.ledger"]
    OUTBOX["PUBLISH_ON_COMMIT"] = env.bool("OUTBOX_PUBLISH_ON_COMMIT", default=DEBUG)
    integrations.configure(globals(), env)

# The ledger's Celery task replies to billing, which needs an SQL database.
SEND_REPLIES = "CELERY" in OUTBOX and not database_url.startswith("mongodb")
