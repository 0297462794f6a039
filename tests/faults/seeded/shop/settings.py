"""Settings with short leases and delays. The runner passes the options and addresses in the environment."""

from pathlib import Path

import environ
import pymysql

from tests.faults.seeded.options import MAX_ATTEMPTS, Options

env = environ.Env()
SHOP = Options(**env.json("SHOP_OPTIONS"))
BROKER = env.str("SHOP_BROKER")
FOLDER = Path(env.str("SHOP_CALLS")).parent
SERVICE = env.str("SHOP_SERVICE", "")
RESULT_BACKEND = env.str("SHOP_BACKEND")

SECRET_KEY = "faults"
USE_TZ = True
TIME_ZONE = "UTC"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = [
    "django_outbox",
    "django_outbox.encryption",
    "django_outbox.webhooks",
    "tests.faults.seeded.shop",
]

_database = {**env.db("SHOP_DATABASE"), "CONN_MAX_AGE": None, "CONN_HEALTH_CHECKS": True}
if _database["ENGINE"].endswith("mysql"):
    pymysql.install_as_MySQLdb()
    _isolation = "repeatable read" if SHOP.repeatable_read else "read committed"
    _database["OPTIONS"] = {"ssl_disabled": True, "isolation_level": _isolation}
DATABASES = {"default": _database}

CONNECTION = {"URL": BROKER, "HEARTBEAT": 2, "STACK_TIMEOUT": 1, "SOCKET_TIMEOUT": 1}
_publishers = {
    "database": {"BACKEND": "django_outbox.publishers.database.DatabasePublisher"},
    "broker": {
        "BACKEND": "django_outbox.publishers.rabbitmq.RabbitMQPublisher",
        "EXCHANGE": "shop",
        **CONNECTION,
    },
    "webhooks": {"BACKEND": "django_outbox.webhooks.WebhookPublisher"},
    "celery": {
        "BACKEND": "django_outbox.publishers.celery.CeleryPublisher",
        "QUEUE": "work",
        "TASKS": {"charge.*": "shop.charge"},
        **CONNECTION,
    },
}
_used = {"default": _publishers["database" if SHOP.on_database else "broker"]}
if SHOP.broker and SHOP.on_database:
    _used["broker"] = _publishers["broker"]
if SHOP.webhooks:
    _used["webhooks"] = _publishers["webhooks"]
# Some events fail at every attempt, and the later ones of their aggregates must still be handled.
PASSING = {"on_dead": "pass"}
_routes = [("order.*", {"publisher": list(_used), **PASSING}), ("#", PASSING)]
if SHOP.celery:
    _used["celery"] = _publishers["celery"]
    _routes.insert(0, ("charge.*", {"publisher": "celery", **PASSING}))

OUTBOX = {
    "SOURCE": "/shop",
    "PUBLISHERS": _used,
    "ROUTES": _routes,
    "LEASE": SHOP.lease,
    "CONFIRM_TIMEOUT": 2,
    "SHUTDOWN_TIMEOUT": 2,
    "BREAKER_CAP": 1,
    "MAX_ATTEMPTS": MAX_ATTEMPTS,
    "UNROUTABLE_TIMEOUT": SHOP.lease,
    "BACKOFF_BASE": 0.1,
    "BACKOFF_CAP": 1,
    "WAKEUP": SHOP.wakeup,
    "CONSUMERS": {"MAX_ATTEMPTS": MAX_ATTEMPTS, "BACKOFF_BASE": 0.1, "BACKOFF_CAP": 0.3},
    "RETENTION": {"published": SHOP.retention},
}
if SHOP.woken or SHOP.celery:
    OUTBOX["CELERY"] = {"APP": "tests.faults.seeded.shop.celery:app"}
if SHOP.woken:
    OUTBOX["CELERY"]["DURABLE"] = ["#"]
if SHOP.scheduling:
    OUTBOX["CELERY"]["EXCLUDE"] = ["direct.#"]
if SHOP.unruly:
    OUTBOX["CONSUMERS"]["TIMEOUT"] = 4
if SHOP.transport == "rabbitmq":
    _queue = {"RETRY_DELAYS": [1]}
    _unordered = {"NEEDS_ORDER": False}
    _order = {"PARTITIONS": SHOP.partitions} if SHOP.partitions else _unordered
    OUTBOX["TOPOLOGY"] = {
        "QUEUES": {
            "ledger": {"BINDINGS": ["order.*"], **_order, **_queue},
            "notes": {"BINDINGS": ["note.*", "django-task.#"], **_unordered, **_queue},
            "work": _queue,
        }
    }
if SHOP.tasks:
    _backend = "django_outbox.django_tasks.OutboxBackend"
    TASKS = {"default": {"BACKEND": _backend, "OPTIONS": {"SEAL": True}}}

OUTBOX_WEBHOOKS = {
    "ALLOW_HTTP": True,
    "ALLOWED_NETWORKS": ["127.0.0.1/32"],
    "TIMEOUT": 2,
    "RETRY_DELAYS": [0.3] * 40,
}
OUTBOX_ENCRYPTION = {"KEYRINGS": {"default": env.str("SHOP_KEYRING")}}
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "formatters": {
        "plain": {"format": "%(asctime)s %(process)d %(levelname)s %(name)s %(message)s"}
    },
    "handlers": {"console": {"class": "logging.StreamHandler", "formatter": "plain"}},
    "root": {"handlers": ["console"], "level": "INFO"},
    "loggers": {"pika": {"level": "CRITICAL"}},
}
