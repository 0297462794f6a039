"""The service that stores the shop's order events in its durable inbox. It reuses the shop's models."""
