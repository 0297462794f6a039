"""The private API of Python that a worker process uses when it ends.

``test_a_recycled_process_ends_its_pools`` in ``tests/faults/test_supervisor.py`` fails if it changes.
"""

from __future__ import annotations

from typing import Any


def shut_down_executors(module: Any) -> None:
    """Shut down every ``ProcessPoolExecutor`` of ``concurrent.futures.process``, as Python does at exit."""
    module._python_exit()
