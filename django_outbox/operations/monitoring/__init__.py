"""The statistics from which the dashboard, commands, health checks and metrics are made."""
