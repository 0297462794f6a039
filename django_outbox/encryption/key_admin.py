"""The documented import path of the admin page for keys."""

from django_outbox.encryption.keys.admin import register

__all__ = ["register"]
