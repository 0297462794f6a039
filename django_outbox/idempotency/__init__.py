"""Idempotency for incoming HTTP requests, and for calls to other systems."""
