"""Additions to Django's ORM that both the outbox and the encryption app need."""
