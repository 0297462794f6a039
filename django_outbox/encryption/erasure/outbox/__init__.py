"""Erase and export the messages of the outbox, and announce erasures to other services.

This is the only part of encryption that imports the app django_outbox. That app registers it in
apps.py, and nothing else imports it. Start with ``messages``.
"""
