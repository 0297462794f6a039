"""Re-export ``read_connection_options`` for operations scripts that import it from here."""

from django_outbox.rabbitmq.options import read_connection_options

__all__ = ["read_connection_options"]
