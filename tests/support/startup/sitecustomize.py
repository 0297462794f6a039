"""Run by every Python that a test starts: tests/conftest.py puts this folder on their path.

A fifth of a short Django process goes into looking for garbage among its modules, as they are
imported and again at the end.
"""

import atexit
import gc

gc.set_threshold(50_000)
atexit.register(gc.freeze)
