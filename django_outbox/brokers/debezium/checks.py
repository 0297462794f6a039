"""System checks of the routes that Debezium publishes. They run only if there is such a route."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any

from django.core import checks
from django.core.checks import CheckMessage
from django.db import connections

from django_outbox.brokers.debezium.configuration import connector_target
from django_outbox.brokers.debezium.logs import log_class
from django_outbox.checks.databases import several_outboxes_unsupported
from django_outbox.conf import outbox_settings
from django_outbox.databases import has_outbox_without_sql, outbox_alias
from django_outbox.exceptions import ImproperlyConfiguredOutbox


def check_support(**kwargs: Any) -> Iterator[CheckMessage]:
    """Check that Debezium supports the database and the broker of the routes that use it."""
    alias = outbox_alias()
    if alias not in connections.settings:
        return  # check_database() reports the missing alias.
    for needed in (partial(log_class, alias), connector_target):
        try:
            needed()
        except ImproperlyConfiguredOutbox as error:
            yield nothing_for_debezium(str(error))
        except ImportError:
            continue  # check_publishers() reports the missing package.


def check_list(**kwargs: Any) -> Iterator[CheckMessage]:
    """Refuse several outboxes, because a connector reads only one database."""
    # A database without SQL has its own check, which reports the same error.
    if len(outbox_settings().databases) > 1 and not has_outbox_without_sql():
        yield several_outboxes_unsupported("Debezium")


def nothing_for_debezium(problem: str) -> checks.Warning:
    return checks.Warning(
        problem,
        hint="In an environment without Debezium, such as a development machine, set "
        "'published_by': 'relay' in the route.",
        id="django_outbox.W032",
    )
