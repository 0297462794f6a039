"""The settings with which Django does not take a database's naive timestamps to be in UTC."""

import pytest
from django.db import connection


def _set_database_zone(zone):
    connection.close()
    connection.settings_dict["TIME_ZONE"] = zone
    for name in ("timezone", "timezone_name"):
        vars(connection).pop(name, None)


@pytest.fixture(
    params=[
        "database in Chicago",
        "database in Tokyo",
        "Chicago without USE_TZ",
        "Tokyo without USE_TZ",
    ]
)
def other_zone(request, database, settings):
    settings.TIME_ZONE = "Asia/Tokyo" if "Tokyo" in request.param else "America/Chicago"
    settings.USE_TZ = "USE_TZ" not in request.param
    _set_database_zone(settings.TIME_ZONE if settings.USE_TZ else None)
    yield
    _set_database_zone(None)
