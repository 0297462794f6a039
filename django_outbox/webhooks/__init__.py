"""Webhooks in both directions. This optional app has the label ``django_outbox_webhooks``.

``outgoing`` sends events to the URLs of customers, and ``incoming`` receives the webhooks of other services.
``signing`` has the signature scheme that both use.
"""
