"""A process under gevent whose connection the watchdog guards. It runs each line of its input as a statement.

The argument is the database's settings as JSON. For each statement, it prints ``done`` or ``lost``.
With a second argument, another greenlet keeps blocking the process for that many seconds.
"""

from gevent import monkey

monkey.patch_all()

import json  # noqa: E402 - gevent must patch first
import sys  # noqa: E402

import django  # noqa: E402
import gevent  # noqa: E402
import pymysql  # noqa: E402
from django.conf import settings  # noqa: E402


def block(seconds):
    while True:
        gevent.sleep(0.001)
        monkey.get_original("time", "sleep")(seconds)


def main():
    pymysql.version_info = (2, 2, 7, "final", 0)
    pymysql.install_as_MySQLdb()
    settings.configure(
        DATABASES={"default": json.loads(sys.argv[1])}, INSTALLED_APPS=["django_outbox"]
    )
    django.setup()
    from django.db import OperationalError, connections

    from django_outbox.databases import watchdog

    watchdog.patience = lambda: 1.0
    connection = connections["default"]
    watchdog.watch(connection)
    if sys.argv[2:]:
        connection.ensure_connection()
        gevent.spawn(block, float(sys.argv[2]))
    for statement in sys.stdin:
        try:
            with connection.cursor() as cursor:
                cursor.execute(statement)
        except OperationalError:
            connection.close()
            print("lost", flush=True)
        else:
            print("done", flush=True)


if __name__ == "__main__":
    main()
