"""Report the state of a worker to the dashboard."""
