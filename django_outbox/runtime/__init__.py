"""The owner of a process: signals, threads, time limits and child processes."""
