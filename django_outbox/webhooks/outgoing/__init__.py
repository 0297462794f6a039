"""Outgoing webhooks: events that are sent to the URLs of the project's customers."""
