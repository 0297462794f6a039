"""Each test has a level, and CI runs it on at least one database."""

import sys
import tomllib
from pathlib import Path

import pytest

from tests.support import forks
from tests.support.levels import CORE_CONTRACT, QUICK, has_no_quick_test
from tests.support.offenders import check_each

ROOT = Path(__file__).parents[1]
CONFTEST = """
import pytest
from tests.support import levels

@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    levels._ROOT = f"{config.rootpath.as_posix()}/"
    levels.mark_levels(items, "postgresql")
"""
TESTS = """
from pytest import mark

@mark.parametrize("database", ["sqlite", "postgresql"])
@mark.parametrize("size", [1, 2])
def test_default(database, size): ...

@mark.parametrize("vendor", ["mysql", "sqlite"])
def test_others(vendor): ...

@mark.parametrize("database, size", [("postgresql", 1), ("mysql", 2)])
def test_different(database, size): ...

@mark.deep_on("postgresql")
@mark.parametrize("database", ["postgresql", "mysql"])
def test_deep(database): ...

@mark.full_except("prefork-4", "solo")
@mark.parametrize("pool, size", [("prefork", 4), ("prefork", 40), ("solo", 1), ("gevent", 4)])
def test_pools(pool, size): ...
"""


@pytest.fixture
def selected(tmp_path, monkeypatch):
    """A function that returns the example tests which have a marker."""
    (tmp_path / "contract").mkdir()
    (tmp_path / "conftest.py").write_text(CONFTEST)
    for name in ("test_a.py", "contract/test_database_b.py"):
        (tmp_path / name).write_text(TESTS)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")

    def selected(marker):
        command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", marker]
        ran = forks.run(command, cwd=tmp_path, capture_output=True, text=True)
        return [line for line in ran.stdout.splitlines() if "::" in line]

    return selected


@pytest.mark.slow
def test_only_repeats_outside_the_core_contract_are_left_to_the_full_run(selected):
    assert selected("other_database") == [
        "test_a.py::test_default[1-sqlite]",
        "test_a.py::test_default[2-sqlite]",
        "test_a.py::test_others[sqlite]",
    ]


@pytest.mark.slow
def test_the_cases_that_full_except_does_not_name_are_left_to_the_full_run(selected):
    assert [each for each in selected("full") if each.startswith("test_a.py")] == [
        "test_a.py::test_pools[prefork-40]",
        "test_a.py::test_pools[gevent-4]",
    ]


def test_each_file_of_the_core_contract_exists():
    assert [each for each in CORE_CONTRACT if not any((ROOT / "tests").glob(each))] == []


def test_the_quick_suite_skips_only_files_that_are_slow_as_a_whole():
    tools = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["tool"]
    assert QUICK in tools["pytest"]["ini_options"]["addopts"]
    names = ["faults", "integration/test_other_settings.py", "unit", "test_levels.py"]
    assert [name for name in names if has_no_quick_test(ROOT / "tests" / name)] == names[:2]


def test_a_check_of_many_items_lists_every_offender():
    with pytest.raises(AssertionError, match=r"(?s)2 of 3 .*'a'.*'b'"):
        check_each(int, ["a", "1", "b"])
    with pytest.raises(AssertionError, match="nothing to check"):
        check_each(int, [])
