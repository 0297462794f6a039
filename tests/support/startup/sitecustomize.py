"""Run by every Python that a test starts: tests/conftest.py puts this folder on their path."""

import atexit
import dataclasses
import gc
import marshal
import sys
from importlib.machinery import SourceFileLoader
from importlib.util import source_hash

_CACHE = __file__.removesuffix("sitecustomize.py") + "__pycache__"
_FILES = SourceFileLoader(__name__, __file__)
_write = SourceFileLoader.set_data  # It is atomic, and ignores a folder that is read-only.

# A fifth of a short Django process goes into looking for garbage among its modules, as they are
# imported and again at the end.
gc.set_threshold(250_000)
atexit.register(gc.freeze)


# Tests turn the bytecode cache off for projects whose files they rewrite. Keep it for the libraries,
# including earlier releases of this one.
def _cache_libraries(loader, path, data, **options):
    if loader.path.startswith((sys.prefix, sys.base_prefix)) or "/django_outbox/" in loader.path:
        _write(loader, path, data, **options)


if sys.dont_write_bytecode:
    sys.dont_write_bytecode = False
    SourceFileLoader.set_data = _cache_libraries


# Each process compiles the methods of every dataclass from text. Keep that bytecode too.
def _exec_cached(source, *namespaces):
    name = source_hash(source.encode()).hex()  # The hash depends on the version of Python.
    path = f"{_CACHE}/{name}.dataclass"
    try:
        code = marshal.loads(_FILES.get_data(path))
    except OSError, EOFError:
        code = compile(source, "<string>", "exec")
        _write(_FILES, path, marshal.dumps(code))
    exec(code, *namespaces)


dataclasses.exec = _exec_cached
