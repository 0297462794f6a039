"""The threads that do a process's background work, and keep it apart from forks."""
