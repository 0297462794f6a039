"""The database transport, which stores one delivery row for each message and each of its receivers.

``destinations`` stores which consumers receive which topics, and ``fan_out`` creates the
deliveries. ``store`` has the SQL that claims them and records their outcome. ``changes`` has the
operator's actions, such as requeue and discard.
"""
