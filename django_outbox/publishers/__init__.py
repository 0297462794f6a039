"""The interface through which a relay sends messages, and the publishers that need no broker."""
