"""No step of ``.ci/run`` can be left out or fail unnoticed, and every release has left its data."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tests.support.previous_release import RELEASE

ROOT = Path(__file__).parents[1]
RUN = ROOT / ".ci/run"

pytestmark = pytest.mark.skipif(
    sys.platform != "linux" or not RUN.exists(), reason=".ci/run needs a clone on Linux"
)


def jobs(workflow):
    return yaml.safe_load((ROOT / ".github/workflows" / workflow).read_text())["jobs"]


def test_the_jobs_on_github_run_every_step():
    lists = RUN.read_text().rpartition("  beside ")[2].partition("\nfi")[0]
    # The step fresh only prepares the environment that the step tests would otherwise create.
    local = set(re.findall(r"\w+", lists)) - {"nice", "fresh"}
    on_github = jobs("ci.yml")["checks"]["strategy"]["matrix"]["steps"]
    assert set(" ".join(on_github).split()) == local


def test_every_step_that_runs_pytest_in_its_own_environment_is_in_the_lists():
    text = RUN.read_text()
    lists = set(re.findall(r"\w+", text.rpartition("  beside ")[2].partition("\nfi")[0]))
    assert set(re.findall(r"pytest_in (\w+)", text)) - lists == {"prereleases"}


def test_a_release_waits_for_the_full_matrix():
    release = jobs("release.yml")
    assert release["test"] == {"uses": "./.github/workflows/ci.yml", "with": {"full": True}}
    assert (release["build"]["needs"], release["publish"]["needs"]) == ("test", "build")


@pytest.mark.parametrize("step", ["false", "no_such_step"])
def test_a_step_that_fails_or_cannot_run_fails_the_run(step):
    ran = subprocess.run([RUN, step, "true"], capture_output=True, text=True)
    assert ran.returncode == 1
    assert "=== true: ok" in ran.stdout
    assert ran.stdout.endswith(f": {step}\n")


@pytest.mark.parametrize("vendor", ["sqlite3", "postgresql", "mariadb"])
def test_the_data_of_the_previous_release_is_stored(vendor):
    assert (ROOT / f"tests/released/data/{RELEASE[:7]}.{vendor}.gz").exists()
