"""Plant each fault of ``faults.py``, and show that the sequences catch it at CI's size.

    python -m tests.contract.model.plant [FAULT ...]

Without names, the unchanged code runs too, and must pass. Each fault gets a process of its own,
which changes the module while it imports it, so no file is written. PostgreSQL must be running.
"""

import os
import subprocess
import sys
from collections import Counter
from contextlib import redirect_stdout
from importlib.machinery import SourceFileLoader
from pathlib import Path
from urllib.parse import urlsplit

import django
import pytest
from django.db import IntegrityError, connections
from django.test.utils import setup_databases, teardown_databases

from tests.contract.model.faults import FAULTS, planted
from tests.support.services import POSTGRESQL_URL

ALIAS, UNCHANGED = "postgresql", "unchanged"
#: The sequences in ``recovery/`` need fixtures, so pytest runs them, with these faults or unchanged.
RECOVERY = [name for name, fault in FAULTS.items() if fault.process.startswith("recovery")]
UNCHANGED_RECOVERY = "unchanged-recovery"
#: The sequences in ``lookups/`` have their own settings.
LOOKUPS = [name for name, fault in FAULTS.items() if fault.process == "lookups"]
UNCHANGED_LOOKUPS = "unchanged-lookups"
CONTROLS = (UNCHANGED, UNCHANGED_RECOVERY, UNCHANGED_LOOKUPS)
#: The exit status of a process in which the reference or a constraint has objected.
CAUGHT = 3


def plant(name):
    path, code = planted(name)
    get_code = SourceFileLoader.get_code
    SourceFileLoader.get_code = lambda self, module: (
        code if Path(self.path).resolve() == path else get_code(self, module)
    )


def run_recovery(name):
    failures = []

    class Plugin:
        def pytest_runtest_logreport(self, report):
            failures.extend(report.longreprtext.splitlines())

    kind = FAULTS[name].process.split()[1] if name in FAULTS else ""
    path = Path(__file__).parent / "recovery" / "test_recovery.py"
    with redirect_stdout(sys.stderr):
        # To rewrite assertions, pytest would import the package itself, and so without the fault.
        status = pytest.main(
            [str(path), "--assert=plain", "-x", "-m", "slow and not deep", "-k", kind], [Plugin()]
        )
    if failures and "disagree" in failures[0]:
        sys.stdout.write(f"in sequence {failures[1]}")
        return CAUGHT
    return 1 if status or failures else 0


def run_lookups(database):
    from tests.contract.model.lookups import stories

    try:
        stories.run_sequences(
            urlsplit(POSTGRESQL_URL)._replace(path=database).geturl(), stories.SAMPLE
        )
    except AssertionError as error:
        sys.stdout.write(str(error).partition("\n")[0][:100])
        return CAUGHT
    return 0


def run_sequences(name, database):
    if name in FAULTS:
        plant(name)
    if name in (*RECOVERY, UNCHANGED_RECOVERY):
        return run_recovery(name)
    if name in (*LOOKUPS, UNCHANGED_LOOKUPS):
        return run_lookups(database)
    django.setup()
    connections["default"].settings_dict["NAME"] = database
    from tests.contract.model.operators import STATES, apply_actions
    from tests.contract.model.project import project
    from tests.contract.model.sequences import SEED, SEQUENCES, THEMES, run_sequence

    first = name in FAULTS and FAULTS[name].process
    numbers = sorted(range(SEQUENCES), key=lambda n: THEMES[n % len(THEMES)][1] != first)
    random = [(run_sequence, SEED, number) for number in numbers]
    fixed = [(apply_actions, place, state) for place in STATES for state in STATES[place]]
    with project(pytest.MonkeyPatch()):
        for run, *which in fixed + random if first == "operator" else random + fixed:
            try:
                run(*which, Counter())
            except (AssertionError, IntegrityError) as error:
                sys.stdout.write(f"in sequence {which}: {' '.join(str(error).split())[:100]}")
                return CAUGHT
    return 0


def try_out(name, database):
    """Report what the sequences make of the fault, and return whether that is as it should be."""
    command = [sys.executable, "-m", __spec__.name, "--child", name, database]
    child = subprocess.run(command, capture_output=True, text=True, check=False)
    verdicts = (
        {0: "passed", CAUGHT: "FAILED"} if name not in FAULTS else {0: "SURVIVED", CAUGHT: "caught"}
    )
    verdict = verdicts.get(child.returncode)
    details = child.stdout if verdict else child.stderr
    print(f"{verdict or 'ERROR':8} {name} {details}", flush=True)
    return verdict in ("passed", "caught")


def main(names):
    if unknown := set(names) - {*CONTROLS, *FAULTS}:
        return f"There is no fault {', '.join(sorted(unknown))}. Choose from {', '.join(FAULTS)}."
    django.setup()
    if ALIAS not in connections:
        return "PostgreSQL does not answer. Start it, or set TEST_POSTGRESQL_URL."
    made = setup_databases(0, interactive=False, aliases=[ALIAS], serialized_aliases=[])
    try:
        database = connections[ALIAS].settings_dict["NAME"]
        results = [try_out(name, database) for name in names or [*FAULTS, *CONTROLS]]
    finally:
        teardown_databases(made, verbosity=0)
    return 0 if all(results) else f"{results.count(False)} of {len(results)} runs went wrong."


if __name__ == "__main__":
    os.environ["DJANGO_SETTINGS_MODULE"] = "tests.settings"
    os.environ.pop("TEST_DEFAULT_DATABASE", None)
    sys.exit(run_sequences(*sys.argv[2:]) if sys.argv[1:2] == ["--child"] else main(sys.argv[1:]))
