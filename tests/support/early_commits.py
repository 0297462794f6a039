"""A statement that commits the open transaction behind Django's back."""

from django.db import connection

from tests.testapp.models import Balance


def commit_early():
    """On MySQL, hide the statement as a procedure does, because a handler's plain COMMIT is refused."""
    with connection.cursor() as cursor:
        if connection.vendor == "mysql":
            cursor.execute(f"PREPARE hidden FROM 'TRUNCATE {Balance._meta.db_table}'")
            cursor.execute("EXECUTE hidden")
        else:
            cursor.execute("COMMIT")
