"""No step of ``.ci/run`` can be left out or fail unnoticed, and every release has left its data."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tests.support.previous_release import RELEASE_DATA

ROOT = Path(__file__).parents[1]
RUN = ROOT / ".ci/run"

pytestmark = pytest.mark.skipif(
    sys.platform != "linux" or not RUN.exists(), reason=".ci/run needs a clone on Linux"
)


def jobs(workflow):
    return yaml.safe_load((ROOT / ".github/workflows" / workflow).read_text())["jobs"]


@pytest.fixture(scope="module")
def lists():
    """Return the steps for every change, and the steps of each part of the full run."""
    lines = subprocess.check_output([RUN, "--list"], text=True).splitlines()
    parts = dict(line.split(": ") for line in lines)
    parts = {name: set(steps.split()) - {"nice", "|"} for name, steps in parts.items()}
    return parts.pop("every change"), parts


def test_the_jobs_on_github_run_every_step_and_part(lists):
    every_change, parts = lists
    on_github = jobs("ci.yml")["checks"]["strategy"]["matrix"]["steps"]
    assert set(" ".join(on_github).split()) == every_change
    assert set(jobs("full.yml")["parts"]["strategy"]["matrix"]["part"]) == set(parts)


def test_the_full_run_has_every_step(lists):
    every_change, parts = lists
    full = set().union(*parts.values())
    code = re.sub(r"^ *#.*", "", RUN.read_text(), flags=re.MULTILINE)
    functions = set(re.findall(r"^(\w+)\(\)", code, re.MULTILINE))
    assert every_change <= full <= functions - set(parts)
    called = set(re.findall(r"(?:^|once|[{(&|;\"]) *(?=(\w+)\b(?!\(\)))", code, re.MULTILINE))
    assert functions - called - full == {"programs", "prereleases"}


def test_the_guide_for_contributors_names_every_part(lists):
    guide = (ROOT / ".ci/README.md").read_text("utf-8")
    assert [part for part in lists[1] if f"\n| `{part}` |" not in guide] == []


def test_a_release_waits_for_the_full_matrix():
    release = jobs("release.yml")
    assert release["test"] == {"uses": "./.github/workflows/full.yml"}
    assert (release["build"]["needs"], release["publish"]["needs"]) == ("test", "build")


@pytest.mark.parametrize("step", ["false", "no_such_step"])
def test_a_step_that_fails_or_cannot_run_fails_the_run(step):
    ran = subprocess.run([RUN, step, "true"], capture_output=True, text=True)
    assert ran.returncode == 1
    assert "=== true: ok" in ran.stdout
    assert ran.stdout.endswith(f": {step}\n")


def test_the_data_of_the_previous_release_is_stored():
    dumps = (ROOT / "tests/released/data").glob(f"{RELEASE_DATA}.*.gz")
    assert {each.suffixes[0] for each in dumps} == {".sqlite3", ".postgresql", ".mariadb"}
