"""Additions to Python and Django that all parts use. Nothing here is about a message's way.

* ``orm`` has transactions, inserts, tables and tenants, and ``migrating`` the rules for migrations.
* ``logs`` keeps personal values out of log records.
* ``startup`` refers to parts without importing them.
* ``background`` runs jobs in threads, and ``libraries`` guards the private names of other libraries.
"""
