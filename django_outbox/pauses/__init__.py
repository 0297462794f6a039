"""The code with which relays and workers skip paused topics, consumers and queues.

The functions that pause and resume are in ``operations.pauses``.
"""
