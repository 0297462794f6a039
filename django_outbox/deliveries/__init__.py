"""The database as a transport: one delivery for each message and destination.

``destinations`` stores who receives which topics, and ``fan_out`` creates the deliveries. ``store`` has the
statements that claim and settle them, and ``changes`` has what operators do to them.
"""
