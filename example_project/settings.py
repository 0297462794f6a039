"""Settings of the example: everything that differs between machines comes from the environment.

With nothing set it runs on SQLite, and the relay hands events to the consumers of its own process.
``DATABASE_URL`` names PostgreSQL, MySQL, MariaDB or MongoDB instead.

``OUTBOX_CELERY_URL`` (RabbitMQ or Redis) gives the recommended set-up: Celery's tasks are durable, its
workers run the relay, and the ledger's consumers are tasks. See ``celery.py``.

Without Celery, ``OUTBOX_BROKER_URL`` (RabbitMQ) or ``OUTBOX_KAFKA_SERVERS`` (Kafka) sends the events to a
broker. ``OUTBOX_PUBLISHED_BY=debezium`` then does without a relay.

``SEND_RECEIPTS=true`` mails a receipt for each payment, which the relay prints on its console.
``STRIPE_WEBHOOK_SECRET`` records payments from Stripe's webhooks at ``/webhooks/stripe/``.
``SEND_WEBHOOKS=true`` sends each issued invoice to the endpoints of its customer. "View on site" on a customer in
the admin opens the page on which the customer manages them.
``TAKE_ORDERS=true`` adds the app ``orders``, which calls other systems and refunds a failed shipment. It needs an
SQL database, and ``outbox_consume`` or Celery's workers.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import django
import environ

from example_project import mongodb
from example_project.keys import keep_development_keys, read_variables

BASE_DIR = Path(__file__).resolve().parent.parent

env = environ.Env()
read_variables(BASE_DIR / ".env")

DEBUG = env.bool("DEBUG", default=True)
# The default secret key is public, so it is accepted only while DEBUG is on.
SECRET_KEY = env.str("SECRET_KEY", **({"default": "example-for-development"} if DEBUG else {}))
if DEBUG and "OUTBOX_KEYRING" not in env.ENVIRON:
    keep_development_keys(BASE_DIR / "development.keys")
    read_variables(BASE_DIR / "development.keys")
ALLOWED_HOSTS = env.list("ALLOWED_HOSTS", default=[])
# Mask personal data in error pages and error e-mails, which show POST data and local variables.
DEFAULT_EXCEPTION_REPORTER_FILTER = "django_outbox.encryption.debug.MaskingReporterFilter"

INSTALLED_APPS = [
    "django.contrib.admin",
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.sessions",
    "django.contrib.messages",
    "django.contrib.staticfiles",
    "django_outbox",
    "django_outbox.encryption",
    "example_project.billing",
    "example_project.ledger",
]

MIDDLEWARE = [
    "django.middleware.security.SecurityMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.common.CommonMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
    "django.middleware.clickjacking.XFrameOptionsMiddleware",
]

ROOT_URLCONF = "example_project.urls"
WSGI_APPLICATION = "example_project.wsgi.application"

TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
            ]
        },
    }
]

database_url = env.str("DATABASE_URL", default=f"sqlite:///{BASE_DIR / 'db.sqlite3'}")
DATABASES: dict[str, dict[str, Any]]
if database_url.startswith("mongodb"):
    DATABASES = {"default": mongodb.database(database_url)}
    DEFAULT_AUTO_FIELD = mongodb.AUTO_FIELD
    INSTALLED_APPS = mongodb.installed_apps(INSTALLED_APPS)
    MIGRATION_MODULES = mongodb.MIGRATION_MODULES
    SILENCED_SYSTEM_CHECKS = ["models.W027"]  # It has no check constraints.
else:
    DATABASES = {"default": env.db_url_config(database_url)}
    DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
if DATABASES["default"]["ENGINE"] == "django.db.backends.sqlite3":
    # A transaction that reads first and writes later fails at once when another one wrote in
    # between; IMMEDIATE ones wait for each other, and WAL lets readers go on meanwhile.
    DATABASES["default"]["OPTIONS"] = {
        "transaction_mode": "IMMEDIATE",
        "timeout": 30,
        "init_command": "PRAGMA journal_mode=WAL; PRAGMA synchronous=NORMAL;",
    }

AUTH_PASSWORD_VALIDATORS = [
    {"NAME": f"django.contrib.auth.password_validation.{name}"}
    for name in (
        "UserAttributeSimilarityValidator",
        "MinimumLengthValidator",
        "CommonPasswordValidator",
        "NumericPasswordValidator",
    )
]

LANGUAGE_CODE = "en-us"
TIME_ZONE = "UTC"
USE_TZ = True
STATIC_URL = "static/"

EXCHANGE = env.str("OUTBOX_EXCHANGE", default="domain.events")
#: The ledger's consumers read from their own queue.
QUEUES = {"ledger": {"CONSUMERS": ["ledger.invoices", "ledger.payments"]}}
OUTBOX: dict[str, Any] = {
    "SOURCE": "/example/billing",
    # With runserver and in the shell events arrive without a relay.
    "PUBLISH_ON_COMMIT": env.bool("OUTBOX_PUBLISH_ON_COMMIT", default=DEBUG),
    "ROUTES": [("#", {"published_by": env.str("OUTBOX_PUBLISHED_BY", default="relay")})],
    # `outbox_topology` creates these queues on RabbitMQ.
    "TOPOLOGY": {"EXCHANGE": EXCHANGE, "QUEUES": QUEUES},
    # Consumers move the broker's dead letters to the database, where the admin can search them.
    "CONSUMERS": {"DEAD_LETTERS_IN": "table"},
}
if django.VERSION >= (6, 0):
    # The calls of Django's own tasks commit with their callers, too.
    TASKS = {
        "default": {
            "BACKEND": "django_outbox.django_tasks.OutboxBackend",
            "OPTIONS": {"SEAL": True},
        }
    }
    OUTBOX["TOPOLOGY"]["QUEUES"]["tasks"] = {"CONSUMERS": ["django-tasks"]}
# One keyring encrypts personal data, and the other makes it searchable.
OUTBOX_ENCRYPTION: dict[str, Any] = {
    "KEYRINGS": {"default": env.str("OUTBOX_KEYRING"), "index": env.str("OUTBOX_INDEX_KEYRING")}
}
if CELERY_BROKER_URL := env.str("OUTBOX_CELERY_URL", default=""):
    OUTBOX["CELERY"] = {"APP": "example_project.celery:app", "DURABLE": ["#"]}
    OUTBOX["PUBLISH_ON_COMMIT"] = False  # Each commit wakes a worker instead.
    # The example has the ledger's consumers twice, and uses the tasks here.
    OUTBOX["AUTODISCOVER_EXCLUDE"] = ["example_project.ledger.consumers"]
    del OUTBOX["TOPOLOGY"], OUTBOX["CONSUMERS"]  # The broker holds no events.
elif broker_url := env.str("OUTBOX_BROKER_URL", default=""):
    OUTBOX["PUBLISHERS"] = {
        "default": {
            "BACKEND": "django_outbox.publishers.rabbitmq.RabbitMQPublisher",
            "URL": broker_url,
            "EXCHANGE": EXCHANGE,
        }
    }
elif kafka_servers := env.list("OUTBOX_KAFKA_SERVERS", default=[]):
    OUTBOX["PUBLISHERS"] = {
        "default": {
            "BACKEND": "django_outbox.publishers.kafka.KafkaPublisher",
            "SERVERS": kafka_servers,
            "TOPICS": EXCHANGE,
            "QUEUES": QUEUES,
        }
    }

SEND_RECEIPTS = env.bool("SEND_RECEIPTS", default=False)
if SEND_RECEIPTS:
    # Mail commits with its transaction. Name Django's SMTP backend instead to really send it.
    console = "django.core.mail.backends.console.EmailBackend"
    if django.VERSION >= (6, 1):
        MAILERS = {
            "default": {"BACKEND": "django_outbox.mail.EmailBackend", "OPTIONS": {"using": "real"}},
            "real": {"BACKEND": console},
        }
    else:
        EMAIL_BACKEND = "django_outbox.mail.EmailBackend"
        OUTBOX["MAIL"] = {"BACKEND": console}

STRIPE_WEBHOOK_SECRET = env.str("STRIPE_WEBHOOK_SECRET", default="")
OUTBOX_WEBHOOKS: dict[str, Any] = {}
if STRIPE_WEBHOOK_SECRET:
    INSTALLED_APPS = list(dict.fromkeys([*INSTALLED_APPS, "django_outbox.webhooks"]))
    OUTBOX_WEBHOOKS["INCOMING"] = {
        "stripe": {
            "VERIFIER": "django_outbox.webhooks.incoming.Stripe",
            "SECRETS": [STRIPE_WEBHOOK_SECRET],
        }
    }

SEND_WEBHOOKS = env.bool("SEND_WEBHOOKS", default=False)
if SEND_WEBHOOKS:
    INSTALLED_APPS = list(dict.fromkeys([*INSTALLED_APPS, "django_outbox.webhooks"]))
    INSTALLED_APPS.append("example_project.portal")
    backend = "database.DatabasePublisher" if CELERY_BROKER_URL else "local.LocalPublisher"
    OUTBOX["PUBLISHERS"] = {
        "default": {"BACKEND": f"django_outbox.publishers.{backend}"},
        **OUTBOX.get("PUBLISHERS", {}),
        "webhooks": {"BACKEND": "django_outbox.webhooks.WebhookPublisher"},
    }
    OUTBOX["ROUTES"] = [
        ("webhook-endpoint.*", {"publisher": "webhooks"}),  # The example has no consumer for them.
        ("invoice.*", {"publisher": ["default", "webhooks"]}),
        *OUTBOX["ROUTES"],
    ]
    if DEBUG:  # Allow a receiver on this machine.
        OUTBOX_WEBHOOKS |= {"ALLOW_HTTP": True, "ALLOWED_NETWORKS": ["127.0.0.1"]}

TAKE_ORDERS = env.bool("TAKE_ORDERS", default=False)
if TAKE_ORDERS:
    INSTALLED_APPS.append("example_project.orders")
if TAKE_ORDERS and not CELERY_BROKER_URL:  # Limits and on_give_up need the database transport.
    OUTBOX["PUBLISHERS"] = {
        "default": {"BACKEND": "django_outbox.publishers.local.LocalPublisher"},
        **OUTBOX.get("PUBLISHERS", {}),
        "orders": {"BACKEND": "django_outbox.publishers.database.DatabasePublisher"},
    }
    OUTBOX["ROUTES"] = [("order.*", {"publisher": "orders"}), *OUTBOX["ROUTES"]]

LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "formatters": {"line": {"format": "{asctime} {levelname} {name}: {message}", "style": "{"}},
    "handlers": {"console": {"class": "logging.StreamHandler", "formatter": "line"}},
    "loggers": {
        "django_outbox": {"handlers": ["console"], "level": env.str("LOG_LEVEL", default="INFO")}
    },
}
