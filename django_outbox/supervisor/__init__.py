"""Run ``outbox_consume`` in child processes, and replace them. See docs/decisions/supervisor.md."""
