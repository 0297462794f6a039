"""Lock rows by a blind index on MySQL and MariaDB while their tags can change.

If a statement waits for a row, and the other transaction gives the row a tag that the scan of the
index has passed, the statement misses the row. It therefore scans the primary keys instead.
"""

from __future__ import annotations

from typing import Any

from django.db.models.sql import DeleteQuery, UpdateQuery

from django_outbox.foundation.orm.tables import all_rows


def rows_to_lock(index: Any, alias: str, tags: list[str], compiler: Any) -> Any:
    """Return a condition for the primary keys of the rows with these tags, if the statement needs one.

    The statement must then compare the tags in a way that cannot use their index.
    """
    connection, query = compiler.connection, compiler.query
    if not (query.select_for_update or isinstance(query, UpdateQuery | DeleteQuery)):
        return None
    key = index.model._meta.pk_fields[0]
    rows = all_rows(index.model, connection.alias).filter(**{f"{index.name}__in": tags})
    found = list(rows.order_by().values_list(key.attname, flat=True))
    return key.get_lookup("in")(key.get_col(alias), found) if found else None
