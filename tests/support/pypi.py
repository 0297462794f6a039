"""Packages of PyPI that cannot be in the tests' own environment, for tests that follow people who have them."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from tests.support.services import do_without

DJANGO_CELERY_OUTBOX = (
    "django-celery-outbox==0.4.3",
    "datadog==0.56.0",
    "structlog==26.1.0",
    "sentry-sdk==2.75.0",  # django-celery-outbox does not work with version 3
)
_HOME = Path(tempfile.gettempdir()) / "outbox_test_pypi"


@lru_cache
def pypi_packages(*requirements: str) -> Path:
    """A folder with exactly these, for ``PYTHONPATH``. Skips the test, or fails it in CI, where uv is missing."""
    uv = os.environ.get("UV") or shutil.which("uv")
    if uv is None:
        do_without("uv is not installed")
    folder = _HOME / "+".join(requirements)
    if not folder.exists():
        _HOME.mkdir(exist_ok=True)
        made = Path(tempfile.mkdtemp(dir=_HOME))
        command = [uv, "pip", "install", "--no-deps", "--compile-bytecode"]
        command += ["--python", sys.executable, "--target", str(made), *requirements]
        done = subprocess.run(command, capture_output=True, text=True, timeout=180, check=False)
        if done.returncode != 0:
            do_without(f"uv could not install {requirements[0]}: {done.stderr.strip()[-300:]}")
        with suppress(OSError):  # another process was first
            made.rename(folder)
    return folder
