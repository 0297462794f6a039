"""Copies of installed libraries in which private names are renamed, as a new version might do."""

import os
import re
import shutil
from importlib import import_module
from pathlib import Path


def rename(folder, packages, names):
    """Put the changed packages into ``folder``, for the front of a child's ``PYTHONPATH``."""
    pattern = re.compile(rf"\b({'|'.join(names.split())})\b")
    for package in packages.split():
        [source] = import_module(package).__path__
        copy = Path(folder, package)
        others = shutil.ignore_patterns("gis", "*.po")
        shutil.copytree(source, copy, copy_function=os.symlink, ignore=others)
        for file in copy.rglob("*.py"):
            text = file.read_text("utf-8")
            if any(name in text for name in names.split()):
                file.unlink()  # It is a link to the installed file.
                file.write_text(pattern.sub(r"renamed_\1", text), "utf-8")
