"""The code of the previous release, and the commands with which the manual upgrades from it."""

import io
import re
import shutil
import subprocess
import tarfile
from pathlib import Path

import pytest

from tests.support import services
from tests.support.pages import section

ROOT = Path(__file__).parents[2]
#: The commit of the previous release, version 0.10.0.
RELEASE = "da760868"
#: The commit after which the dumps of that version in ``tests/released/data`` are named.
RELEASE_DATA = "2f4469c"
#: The commit of version 0.3.0, for projects that skip a release.
OLDER_RELEASE = "0ffb456"


def shared_release(factory: pytest.TempPathFactory, commit: str) -> Path:
    """Return a folder with the released package. Tests share it, so that it is compiled only once."""
    directory = factory.getbasetemp() / f"release-{commit}"
    if directory.exists():
        return directory
    if not shutil.which("git"):
        services.do_without("git is not installed")
    archive = subprocess.run(
        ["git", "archive", commit, "django_outbox"], cwd=ROOT, capture_output=True
    )
    if archive.returncode:
        services.do_without(f"this clone lacks the commit {commit}: run git fetch --unshallow")
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as files:
        files.extraction_filter = getattr(tarfile, "data_filter", None)
        files.extractall(directory)
    return directory


def commands(heading: str, page: str = "howto/upgrade.md") -> list[str]:
    """Return the management commands below the heading, as steps for ``SmallProject.run``."""
    found = re.findall(r"^ *\$ python manage.py (.+)$", section(page, heading), re.MULTILINE)
    assert found
    return [f"$ {line}" for line in found]
