"""The markers that a test gets from its folder and its database. They decide which run includes it."""

import re
from collections import defaultdict
from pathlib import Path

from tests.support.databases import WITH_MONGODB

#: Whole processes that are started and killed, browsers, and projects that are built from nothing.
THOROUGH_FOLDERS = {"acceptance", "browser", "deploy", "faults"}
#: The files that test each database's own SQL. They run on every database for every change.
CORE_CONTRACT = (
    "contract/test_conflicts.py",
    "contract/test_database_*.py",
    "contract/test_deliveries.py",
    "contract/test_durable_inbox.py",
    "contract/test_early_commits.py",
    "contract/test_fences.py",
    "contract/test_numbers.py",
)
#: The arguments through which a test chooses its database.
_PARAMETERS = ("database", "vendor", "project")
_ROOT = f"{Path(__file__).parents[1].as_posix()}/"
#: The expression for ``-m`` in pyproject.toml.
QUICK = "not slow and not thorough and not deep"
_MARK_OF_FILE = re.compile(
    r"^pytestmark = \[?\s*pytest\.mark\.(slow|thorough|deep)\b", re.MULTILINE
)


def has_no_quick_test(path):
    """Return whether the quick suite leaves out this whole folder or file, without importing it."""
    if path.match("test_*.py"):
        return bool(_MARK_OF_FILE.search(path.read_text("utf-8")))
    return path.as_posix().removeprefix(_ROOT) in THOROUGH_FOLDERS


def mark_levels(items, default_database):
    """Add the markers ``slow``, ``thorough``, ``deep``, ``full`` and ``other_database``."""
    variants = defaultdict(list)
    for item in items:
        folder = item.path.as_posix().removeprefix(_ROOT).partition("/")[0]
        params = item.callspec.params if hasattr(item, "callspec") else {}
        alias = params.get("database")
        if alias not in {None, default_database}:
            item.add_marker("slow" if folder == "contract" else "thorough")
        if folder in THOROUGH_FOLDERS or "rabbitmq_node" in item.fixturenames:
            item.add_marker("thorough")
        # .ci/run has a step for Debezium's tests, which installs it.
        if folder == "debezium" or any(alias in each.args for each in item.iter_markers("deep_on")):
            item.add_marker("deep")
        if any(not _is_one_of(item, each.args) for each in item.iter_markers("full_except")):
            item.add_marker("full")
        name = next((each for each in _PARAMETERS if params.get(each) in WITH_MONGODB), None)
        if name and not _is_never_a_repeat(item):
            # The variants share their other arguments, of which some cannot be compared or hashed.
            others = (id(value) for key, value in params.items() if key != name)
            variants[item.parent, item.originalname, *others].append((params[name], item))
    for group in variants.values():
        aliases = [alias for alias, _ in group]
        first = default_database if default_database in aliases else aliases[0]
        for alias, item in group:
            if alias != first:
                item.add_marker("other_database")


def _is_one_of(item, cases):
    """Return whether the id of the test's parameters has one of these parts, which hyphens separate."""
    return any(f"-{each}-" in f"-{item.callspec.id}-" for each in cases)


def _is_never_a_repeat(item):
    if any(item.path.match(each) for each in CORE_CONTRACT):
        return True
    return any(mark.name in {"deep", "canary"} for mark in item.iter_markers())
