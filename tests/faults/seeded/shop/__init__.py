"""The Django project that the fault runner starts. It runs only in child processes."""
