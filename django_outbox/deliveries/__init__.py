"""Deliveries: one row for each message and each of its consumers, publishers or webhook endpoints.

``lifecycle`` defines a delivery's states and makes every change between them. Read it first.
``destinations`` stores which consumers receive which topics, ``fan_out`` creates the deliveries,
and ``store`` finds those to claim. ``gate`` applies pauses to claimed deliveries. On the database
transport, ``dispatch`` decides what to claim next, and ``source`` hands the deliveries to a worker.
"""
