"""Find stored messages, explain their state, and requeue, discard, replay or import them."""
