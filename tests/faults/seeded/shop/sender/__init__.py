"""The shop as a service that sends its order events with ``SEND_TO``."""
