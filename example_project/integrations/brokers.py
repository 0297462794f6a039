"""Other ways for events to reach the ledger. The first of these variables that is set decides.

- ``OUTBOX_CELERY_URL`` (RabbitMQ or Redis): events stay in the database, and Celery's workers run the relay
  and the ledger's tasks. Run ``celery -A example_project worker``.
- ``OUTBOX_BROKER_URL`` (RabbitMQ) or ``OUTBOX_KAFKA_SERVERS``: events go through the broker, without Celery.
  Run ``outbox_topology``, ``outbox_relay`` and ``outbox_consume --queue ledger``. With
  ``OUTBOX_PUBLISHED_BY=debezium``, Debezium replaces the relay.
"""

from typing import Any

import environ


def configure(settings: dict[str, Any], env: environ.Env) -> None:
    outbox = settings["OUTBOX"]
    outbox["ROUTES"] = [("#", {"published_by": env.str("OUTBOX_PUBLISHED_BY", default="relay")})]
    settings["CELERY_BROKER_URL"] = env.str("OUTBOX_CELERY_URL", default="")
    if settings["CELERY_BROKER_URL"]:
        _use_celery(outbox)
    else:
        _use_consumers(outbox, env)


def _use_celery(outbox: dict[str, Any]) -> None:
    outbox["CELERY"] = {"APP": "example_project.celery:app", "DURABLE": ["#"]}
    outbox["PUBLISH_ON_COMMIT"] = False  # Each commit wakes a worker instead.
    outbox["AUTODISCOVER_EXCLUDE"] = ["example_project.ledger.consumers"]  # The tasks replace them.


def _use_consumers(outbox: dict[str, Any], env: environ.Env) -> None:
    exchange = env.str("OUTBOX_EXCHANGE", default="domain.events")
    queues = {"ledger": {"CONSUMERS": ["ledger.invoices"]}}
    # To keep the order of each invoice's events, give the queue "PARTITIONS" instead, which needs a plugin.
    unordered = {"ledger": {**queues["ledger"], "NEEDS_ORDER": False}}
    outbox["TOPOLOGY"] = {"EXCHANGE": exchange, "QUEUES": unordered}
    # Consumers move the broker's dead letters to the database, where the admin can search them.
    outbox["CONSUMERS"] = {"DEAD_LETTERS_IN": "table"}
    if broker_url := env.str("OUTBOX_BROKER_URL", default=""):
        outbox["PUBLISHERS"] = {
            "default": {
                "BACKEND": "django_outbox.publishers.rabbitmq.RabbitMQPublisher",
                "URL": broker_url,
                "EXCHANGE": exchange,
            }
        }
    elif kafka_servers := env.list("OUTBOX_KAFKA_SERVERS", default=[]):
        outbox["PUBLISHERS"] = {
            "default": {
                "BACKEND": "django_outbox.publishers.kafka.KafkaPublisher",
                "SERVERS": kafka_servers,
                "TOPICS": exchange,
                "QUEUES": queues,
            }
        }
