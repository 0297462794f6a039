"""The formats in which messages are sent to brokers. These modules perform no I/O."""
