"""Run a small shop under faults that a seed chooses, and check the guarantees. See README.md."""
