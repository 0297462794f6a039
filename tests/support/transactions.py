"""A transaction that is managed without ``atomic()``."""

from contextlib import contextmanager

from django.db import transaction


@contextmanager
def managed_by_hand(*, commits=True):
    transaction.set_autocommit(False)
    try:
        yield
        if commits:
            transaction.commit()
    except BaseException:
        commits = False
        raise
    finally:
        if not commits:
            transaction.rollback()
        transaction.set_autocommit(True)
