"""Debezium, which publishes events from the database's change log instead of a relay.

``logs`` says what the connector needs from each database, and ``configuration`` generates the
connector's settings. ``checks`` has the system checks, and ``status`` reports a connector that has
stopped. The rows that Debezium reads are written by ``Database.capture()`` in databases/base.py.
"""
