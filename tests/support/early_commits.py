"""A statement that commits the open transaction behind Django's back."""

from django.db import connection

from tests.testapp.models import Balance


def commit_early():
    statement = f"TRUNCATE {Balance._meta.db_table}" if connection.vendor == "mysql" else "COMMIT"
    with connection.cursor() as cursor:
        cursor.execute(statement)
