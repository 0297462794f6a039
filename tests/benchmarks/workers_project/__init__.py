"""The project that bench_workers runs with each worker."""
