"""Watch and operate the schedules."""
