"""The public import path of ``register``, for custom admin sites: docs/howto/admin.md."""

from django_outbox.encryption.admin import register

__all__ = ["register"]
