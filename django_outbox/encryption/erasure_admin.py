"""The documented import path of the admin action that erases persons."""

from django_outbox.encryption.erasure.admin import EraseMixin

__all__ = ["EraseMixin"]
