"""Transactions and ids, the two things that the example does differently on MongoDB.

A project on SQL writes ``from django.db import transaction``, and its ids are integers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.db import connection

__all__ = ["ID", "plain_id", "transaction"]

if TYPE_CHECKING or connection.vendor != "mongodb":
    from django.db import transaction

    #: The schema of an id in an event.
    ID = {"type": "integer"}
else:
    from django_mongodb_backend import transaction  # Django's own rolls nothing back there.

    ID = {"type": "string"}


def plain_id(pk: object) -> int | str:
    """Return a primary key for use in an event: MongoDB's ObjectId becomes a string."""
    return pk if isinstance(pk, int) else str(pk)
