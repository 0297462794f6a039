"""Pytest fixtures for projects that use the outbox.

Pytest loads this module before Django is configured, so Django is imported only inside functions.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import pytest

if TYPE_CHECKING:
    from django_outbox.testing import Outbox

#: The position of ``databases`` among the arguments of the ``django_db`` marker.
_DATABASES_POSITION: Final = 2


@pytest.fixture
def outbox(request: pytest.FixtureRequest, _django_outbox_db: None) -> Outbox:
    """Provide an ``Outbox`` object for inspecting and publishing the messages of a test.

    The fixture gives the test database access, like pytest-django's ``db`` fixture. If the test
    uses ``transactional_db`` or ``@pytest.mark.django_db(...)``, that choice applies instead. The
    fixture also empties ``locmem.outbox`` before the test.
    """
    from django_outbox.testing.outbox import Outbox, _GuardedOutbox, forget_captured

    forget_captured()
    if "db" in request.node.fixturenames:
        return Outbox()
    # The test requested this fixture with getfixturevalue(). That is too late for pytest-django to
    # create a test database.
    guarded = _GuardedOutbox(
        "Name the outbox fixture as an argument of the test, or mark the test with"
        " @pytest.mark.django_db."
    )
    guarded.refuse_real_database()
    return guarded


@pytest.fixture
def _django_outbox_db(db: None) -> None:
    """Request the ``db`` fixture, so that pytest-django creates a test database.

    ``db`` must be an argument, because pytest-django chooses the databases when it collects the
    tests. This fixture's name also distinguishes tests that use our ``outbox`` fixture from tests
    that use a project's own fixture of the same name.
    """


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Let tests that use the fixture access the outbox's database if that is not ``default``."""
    tests = [item for item in items if "_django_outbox_db" in getattr(item, "fixturenames", ())]
    if not tests or not (aliases := _needed_aliases()):
        return
    for test in tests:
        marker = test.get_closest_marker("django_db")
        args, kwargs = (marker.args, marker.kwargs) if marker else ((), {})
        if len(args) <= _DATABASES_POSITION and kwargs.get("databases") is None:
            wider = pytest.mark.django_db(*args, **{**kwargs, "databases": aliases})
            test.add_marker(wider, append=False)


def _needed_aliases() -> list[str]:
    """Return the database aliases of the outbox and the inbox, together with ``default``.

    Return an empty list if the outbox is in the ``default`` database.
    """
    try:
        from django.db import DEFAULT_DB_ALIAS, router

        from django_outbox.conf import outbox_settings
        from django_outbox.databases import outbox_alias
        from django_outbox.models import ProcessedMessage

        outboxes = {outbox_alias(), *outbox_settings().databases}
        if outboxes == {DEFAULT_DB_ALIAS}:
            return []
        return sorted({DEFAULT_DB_ALIAS, *outboxes, router.db_for_write(ProcessedMessage)})
    except Exception:
        # The settings are invalid, or a router needs a request. Each test will report the error.
        return []
