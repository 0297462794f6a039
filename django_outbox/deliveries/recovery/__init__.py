"""Decide whether work may be taken back or run again. Nothing here changes a status.

``stages`` says where a message or a delivery stands, and ``rules`` what each action may do with it.
See docs/decisions/recovery.md.
"""
