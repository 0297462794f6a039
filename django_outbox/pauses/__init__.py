"""How relays and workers obey pauses. ``operations.pauses`` has the functions that pause and resume."""
