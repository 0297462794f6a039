"""Private PostgreSQL and MariaDB servers, which a test may configure, crash and disconnect.

Neither server waits for the disk. A commit still survives a crash of the server, because it has
reached the operating system.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import tempfile
import time
from contextlib import closing, contextmanager, suppress
from copy import copy
from pathlib import Path

import psycopg
import pymysql

from tests.support.ports import free_port
from tests.support.services import do_without
from tests.support.threads import wait_until


class _Server:
    """A server on a free port. Leaving the ``with`` block stops it and removes its files."""

    #: The system account to use if the tests run as root, which both servers refuse.
    account: str
    #: The name of the server's program.
    program: str
    #: The signal that ends the server without a clean shutdown.
    crash_signal: int
    #: The statements that lock a table against reads and writes, until their connection is closed.
    locking: tuple[str, ...]

    def __init__(self, *options):
        self.port, self._options, self._process = free_port(), options, None
        self._user = self.account if os.getuid() == 0 else None

    def __enter__(self):
        self._folder = Path(tempfile.mkdtemp(prefix="outbox_database_"))
        self._data, self.log = self._folder / "data", self._folder / "server.log"
        try:
            if self._user:
                shutil.chown(self._folder, self._user)
            assert self._run(self._install_command()).wait() == 0, self.log.read_text()
            self._start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *exception):
        self._kill()
        shutil.rmtree(self._folder)

    @classmethod
    def require(cls):
        """Skip the running test if the server is not installed, or fail it if ``CI`` is set."""
        cls._program(cls.program)

    def crash(self):
        """End the server without a clean shutdown, and wait until it has recovered."""
        self._kill()
        self._start()

    def query(self, statement):
        """Run a statement on a new connection, and return its rows."""
        with closing(self._connect()) as connection, connection.cursor() as cursor:
            cursor.execute(statement)
            return list(cursor.fetchall()) if cursor.description else []

    @contextmanager
    def locked(self, table):
        """Lock a table for the block, as a migration would."""
        with closing(self._connect()) as connection, connection.cursor() as cursor:
            for statement in self.locking:
                cursor.execute(statement.format(table))
            yield

    def _run(self, command):
        with self.log.open("ab") as log:
            return subprocess.Popen(
                command,
                user=self._user,
                cwd=self._folder,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def _start(self):
        self._process = self._run([*self._command(), *(f"--{each}" for each in self._options)])
        wait_until(self._answers, "the database server answers", every=0.1, patience=120)

    def _answers(self):
        assert self._process.poll() is None, self.log.read_text()[-2000:]
        with suppress(psycopg.OperationalError, pymysql.OperationalError):
            return self.query("SELECT 1")

    def _kill(self):
        if self._process:
            self._process.send_signal(self.crash_signal)
            self._process.wait()


class PostgreSQLServer(_Server):
    """A PostgreSQL server. Its user and its database are both named ``postgres``."""

    account, program, crash_signal = "postgres", "postgres", signal.SIGQUIT
    locking = ("BEGIN", "LOCK TABLE {}")
    _former = None

    def url(self, port=None):
        """Return the database's URL, optionally with the port of a proxy."""
        return f"postgres://postgres@127.0.0.1:{port or self.port}/postgres"

    def disconnect_clients(self):
        self.query(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
            " WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"
        )

    def empty_tables(self):
        """Delete all rows except the record of applied migrations."""
        tables = self.query(
            "SELECT tablename FROM pg_tables"
            " WHERE schemaname = 'public' AND tablename <> 'django_migrations'"
        )
        if tables:
            self.query(f"TRUNCATE {', '.join(name for (name,) in tables)}")

    def dump(self):
        return subprocess.check_output([self._program("pg_dump"), self.url()])

    def switch_over(self, *, crash):
        """Replace the server with a promoted standby that has every commit, on a new ``port``.

        The old server crashes first. Without ``crash``, it instead refuses new writes but keeps its
        sessions, until the next switchover.
        """
        self._retire()
        old = copy(self)
        standby = self._copy()
        try:
            standby._start()
            old._hand_over(crash)
            standby.query("SELECT pg_promote()")
        except BaseException:
            standby._kill()
            raise
        self.port, self._data, self._process = standby.port, standby._data, standby._process
        self._former = old

    @contextmanager
    def standby(self, *backup_options):
        """Yield a running standby, which ``pg_basebackup`` has made with these further options."""
        standby = self._copy(*backup_options)
        try:
            standby._start()
            yield standby
        finally:
            standby._kill()

    def _copy(self, *options):
        standby = copy(self)
        standby.port, standby._process = free_port(), None
        standby._data = self._folder / f"data-{standby.port}"
        backup = [self._program("pg_basebackup"), "-d", self.url(), "-D", standby._data, *options]
        assert self._run([*backup, "-R", "-N", "-c", "fast"]).wait() == 0, self.log.read_text()
        return standby

    def _hand_over(self, crash):
        """Stop accepting writes at a moment when the standby has every confirmed commit."""
        if crash:
            self._configure("synchronous_standby_names", "*")
            streams = "SELECT 1 FROM pg_stat_replication WHERE sync_state = 'sync'"
            wait_until(lambda: self.query(streams), "the standby is synchronous", every=0.1)
            time.sleep(1)  # Commits are now waiting for the standby.
        else:
            self._configure("default_transaction_read_only", "on")
            time.sleep(1)
            writers = "FROM pg_stat_activity WHERE xact_start < now() - INTERVAL '1 second'"
            self.query(f"SELECT pg_terminate_backend(pid, 5000) {writers} AND datname IS NOT NULL")
        [(written,)] = self.query("SELECT pg_current_wal_insert_lsn()::text")
        self.query("SELECT pg_switch_wal()")
        has_all = f"SELECT 1 FROM pg_stat_replication WHERE flush_lsn >= '{written}'"
        wait_until(lambda: self.query(has_all), "the standby has caught up", every=0.1)
        if crash:
            self._kill()

    def _configure(self, name, value):
        self.query(f"ALTER SYSTEM SET {name} = '{value}'")
        self.query("SELECT pg_reload_conf()")

    def _retire(self):
        """Stop the server that the last switchover has replaced, and remove its files."""
        if self._former:
            self._former._kill()
            shutil.rmtree(self._former._data)
            self._former = None

    def __exit__(self, *exception):
        self._retire()
        super().__exit__(*exception)

    def _connect(self):
        return psycopg.connect(self.url(), autocommit=True, connect_timeout=30)

    def _install_command(self):
        options = ["-A", "trust", "-U", "postgres", "-E", "UTF8", "--no-sync"]
        return [self._program("initdb"), "-D", self._data, *options]

    def _command(self):
        address = [f"--port={self.port}", "--listen_addresses=127.0.0.1"]
        options = ["--unix_socket_directories=", "--fsync=off"]
        return [self._program(self.program), "-D", self._data, *address, *options]

    @staticmethod
    def _program(name):
        """Return the path of one of PostgreSQL's programs, which Debian keeps off the PATH."""
        found = shutil.which("initdb") or max(
            Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None
        )
        if not found:
            do_without("there is no initdb to make a PostgreSQL server of our own")
        return Path(found).resolve().with_name(name)


class MariaDBServer(_Server):
    """A MariaDB server. Its user is ``root``, and its database is ``test``."""

    account, program, crash_signal = "mysql", "mariadbd", signal.SIGKILL
    locking = ("LOCK TABLES {} WRITE",)

    def url(self, port=None):
        """Return the database's URL, optionally with the port of a proxy."""
        return f"mysql://root@127.0.0.1:{port or self.port}/test"

    def disconnect_clients(self):
        with closing(self._connect()) as connection, connection.cursor() as cursor:
            cursor.execute(
                "SELECT id FROM information_schema.processlist"
                " WHERE db = 'test' AND id <> connection_id()"
            )
            for (number,) in cursor.fetchall():
                with suppress(pymysql.MySQLError):  # The connection has ended by itself.
                    cursor.execute(f"KILL {number}")

    def empty_tables(self):
        """Delete all rows except the record of applied migrations."""
        with closing(self._connect()) as connection, connection.cursor() as cursor:
            cursor.execute("SET foreign_key_checks = 0")
            for (name,) in self.query("SHOW TABLES"):
                if name != "django_migrations":
                    cursor.execute(f"DELETE FROM {name}")

    def dump(self):
        address = ["--host=127.0.0.1", f"--port={self.port}", "--user=root"]
        return subprocess.check_output(
            [self._program("mariadb-dump"), "--no-defaults", *address, "test"],
            stderr=subprocess.DEVNULL,
        )

    def _connect(self):
        address = {"host": "127.0.0.1", "port": self.port, "user": "root", "database": "test"}
        return pymysql.connect(**address, autocommit=True, ssl_disabled=True)

    def _folders(self):
        # A starting server deletes all temporary tables in its tmpdir, even those of other servers.
        return [f"--datadir={self._data}", f"--tmpdir={self._folder}"]

    def _install_command(self):
        options = ["--auth-root-authentication-method=normal", "--innodb-log-file-size=16M"]
        program = self._program("mariadb-install-db")
        return [program, "--no-defaults", *self._folders(), *options]

    def _command(self):
        return [
            self._program(self.program),
            "--no-defaults",
            *self._folders(),
            f"--socket={self._folder / 'socket'}",
            f"--port={self.port}",
            "--bind-address=127.0.0.1",
            "--character-set-server=utf8mb4",
            "--innodb-log-file-size=16M",
            "--innodb-flush-log-at-trx-commit=2",
        ]

    @staticmethod
    def _program(name):
        found = shutil.which(name) or shutil.which(name, path="/usr/sbin")
        if not found:
            do_without(f"there is no {name} to make a MariaDB server of our own")
        return found
