"""Re-export ``connection_settings`` for operations scripts that import it from here."""

from django_outbox.brokers.rabbitmq.topology import connection_settings

__all__ = ["connection_settings"]
