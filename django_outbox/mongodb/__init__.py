"""Support for storing the outbox in MongoDB, through django-mongodb-backend.

To use it, add ``"django_outbox"`` and ``"django_outbox.mongodb"`` to ``INSTALLED_APPS``.

The documents have the same fields as the rows of a SQL database, so the models of django_outbox
work unchanged. This app adds the features that MongoDB lacks, such as integer ids and default
values (see documents.py).

After a ``TransientTransactionError``, a handler is run again at once, up to five times in all. Its message is
then postponed without counting an attempt.
"""
