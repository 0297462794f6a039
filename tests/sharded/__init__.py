"""A project with an outbox in each of several databases, for tests and benchmarks with real processes."""
