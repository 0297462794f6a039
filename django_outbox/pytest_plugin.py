"""Fixtures for the tests of projects that use the outbox.

Loaded by pytest before Django is configured, so nothing of Django is imported here.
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
    """The outbox as a test sees it: ``messages``, ``drain()``, ``assert_enqueued(topic, payload)``.

    Gives access to the test database as pytest-django's ``db`` does, unless the test has asked for
    another form of it (``transactional_db``, ``@pytest.mark.django_db(...)``). Starts with an empty
    ``locmem.outbox``.
    """
    from django_outbox.publishers import locmem
    from django_outbox.testing import Outbox, _GuardedOutbox

    locmem.outbox.clear()
    if "db" in request.node.fixturenames:
        return Outbox()
    # Requested by getfixturevalue(), which is too late for pytest-django to create a test database.
    guarded = _GuardedOutbox(
        "Name the outbox fixture as an argument of the test, or mark the test with"
        " @pytest.mark.django_db."
    )
    guarded.refuse_real_database()
    return guarded


@pytest.fixture
def _django_outbox_db(db: None) -> None:
    """Depend on ``db`` by an argument: pytest-django decides at collection which databases it creates.

    The name also tells tests that use our ``outbox`` from those that use a project's fixture of that name.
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
    """Return the aliases of outbox, inbox and ``default``, or none if the outbox is in ``default``."""
    try:
        from django.db import DEFAULT_DB_ALIAS, router

        from django_outbox.databases import outbox_alias
        from django_outbox.models import ProcessedMessage

        if outbox_alias() == DEFAULT_DB_ALIAS:
            return []
        return sorted({DEFAULT_DB_ALIAS, outbox_alias(), router.db_for_write(ProcessedMessage)})
    except Exception:  # wrong settings, or a router that needs a request: each test reports that
        return []
