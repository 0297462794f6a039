"""The relay, which claims outbox messages, passes them to their publishers and settles them."""
