"""Idempotency for incoming HTTP requests (http.py), and for calls to other systems (calls.py).

This optional feature has its own check, admin page, command and key rotation. Its models are in
models/inbox.py. The core lists, counts and prunes their rows without loading this package.
"""
