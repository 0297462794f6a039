"""The faults of ``faults.py`` must follow the code when it is changed."""

import pytest

from tests.contract.model.faults import FAULTS, planted


@pytest.mark.parametrize("name", FAULTS, ids=list(FAULTS))
def test_the_fault_still_applies(name):
    path, code = planted(name)
    assert code != compile(path.read_text(encoding="utf-8"), path, "exec")
