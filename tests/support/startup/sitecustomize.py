"""Run by every Python that a test starts: tests/conftest.py puts this folder on their path."""

import atexit
import gc
import sys
from importlib.machinery import SourceFileLoader

# A fifth of a short Django process goes into looking for garbage among its modules, as they are
# imported and again at the end.
gc.set_threshold(250_000)
atexit.register(gc.freeze)


# Tests turn the bytecode cache off for projects whose files they rewrite. Keep it for the libraries,
# including earlier releases of this one.
def _cache_libraries(loader, path, data, write=SourceFileLoader.set_data, **options):
    if loader.path.startswith((sys.prefix, sys.base_prefix)) or "/django_outbox/" in loader.path:
        write(loader, path, data, **options)


if sys.dont_write_bytecode:
    sys.dont_write_bytecode = False
    SourceFileLoader.set_data = _cache_libraries
