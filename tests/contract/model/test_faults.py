"""The faults of ``faults.py`` must follow the code when it is changed."""

from tests.contract.model.faults import FAULTS, planted
from tests.support.offenders import check_each


def test_the_fault_still_applies():
    def check(name):
        path, code = planted(name)
        assert code != compile(path.read_text(encoding="utf-8"), path, "exec")

    check_each(check, FAULTS)
