"""Erase, export, find and re-encrypt the personal data that the outbox stores."""
