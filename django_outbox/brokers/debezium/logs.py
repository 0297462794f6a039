"""Generate the settings of a Debezium connector, and check that the server supports it.

On PostgreSQL 15 and later, Debezium reads the outbox table through a publication that contains only
the inserts of messages for Debezium. On other databases, it reads a separate table to which those
messages are copied (see databases/base.py).
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from enum import StrEnum, auto
from time import monotonic, sleep
from typing import Any, ClassVar, Final
from zlib import crc32

from django.apps import apps
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper

from django_outbox.databases import compat, database_for
from django_outbox.databases.features import no_change_log
from django_outbox.publishers.broker import Requirement

#: The name of the PostgreSQL publication that Debezium reads. It is also the prefix of the
#: connector's heartbeat log messages.
PUBLICATION: Final = "django_outbox"
#: How many seconds to wait for Debezium's replication slot to advance. Kafka Connect confirms its
#: position once a minute by default.
SLOT_WAIT: Final = 120


class ConnectorState(StrEnum):
    """What the database server knows about the Debezium connector."""

    ATTACHED = auto()
    BEHIND = auto()
    """It is attached, but the server has to keep more than ``max_wal_size`` of log for it."""
    STOPPED = auto()
    NO_SLOT = auto()
    """Its replication slot is missing or lost."""
    UNKNOWN = auto()


def connector_name(alias: str) -> str:
    """Return the name of this database's Debezium connector and replication slot.

    The name is derived from the database's ``NAME`` setting, so that the databases of one server
    get different connectors.
    """
    slug = re.sub(r"[^a-z0-9]+", "_", str(connections[alias].settings_dict["NAME"] or "").lower())
    return f"django_outbox_{slug}"[:63]


def heartbeat_topic(alias: str) -> str:
    """Return the Kafka topic to which the Debezium connector sends its heartbeats.

    The connector blocks while this topic does not exist.
    """
    return f"__debezium-heartbeat.{connector_name(alias)}"


class Log(ABC):
    """A database's change log, as seen by the Debezium connector that connects as ``user``.

    A subclass generates the connector's settings and checks the server's configuration.
    """

    #: The settings that all connectors for this database vendor share.
    settings: ClassVar[Mapping[str, str]] = {}

    def __init__(self, alias: str, user: str = "") -> None:
        self.connection: BaseDatabaseWrapper = connections[alias]
        self.user = user or self._setting("USER")
        copies = database_for(alias).copies_captured
        model = apps.get_model("django_outbox", "CapturedMessage" if copies else "OutboxMessage")
        self.table = model._meta.db_table
        self.is_filtered = not copies
        self.name = connector_name(alias)

    @property
    def connector(self) -> dict[str, str]:
        """Return the Debezium connector's settings for reading this database, without the password."""
        host = self._setting("HOST") or "/"  # A path is the directory of a Unix socket.
        return {
            "topic.prefix": self.name,
            "database.hostname": "localhost" if host.startswith("/") else host,
            "database.port": self._setting("PORT") or self.settings["database.port"],
            "database.user": self.user,
            **{name: value for name, value in self.settings.items() if name != "database.port"},
            # Do not send rows that existed before the connector. They were either meant for a relay
            # or were missed, and outbox_replay can send the missed ones.
            "snapshot.mode": "no_data",
            "tombstones.on.delete": "false",
            "heartbeat.interval.ms": "10000",
            # Otherwise Debezium would add its own headers to those of the message.
            "extended.headers.enabled": "false",
        }

    @abstractmethod
    def findings(self, wait: float = SLOT_WAIT) -> Iterator[Requirement]:
        """Check the database server, and yield a result for each thing that Debezium needs.

        ``wait`` is the maximum number of seconds to wait for the connector to make progress.
        """

    @abstractmethod
    def connector_state(self) -> ConnectorState:
        """Return whether a connector is reading the log, without waiting for it to make progress."""

    def _setting(self, name: str) -> str:
        return str(self.connection.settings_dict[name] or "")

    def _ask(self, sql: str, *params: str) -> list[Any]:
        with self.connection.cursor() as cursor:
            cursor.execute(sql, params)
            return list(cursor.fetchall())


# PostgreSQL 14 has no row filters and no "rowfilter" column, so the row is read as JSON.
_PUBLICATION = """
SELECT pubinsert AND NOT (pubupdate OR pubdelete OR pubtruncate), tablename,
    coalesce(to_jsonb(published) ->> 'rowfilter', '') LIKE '%%''debezium''%%'
FROM pg_publication LEFT JOIN pg_publication_tables AS published USING (pubname)
WHERE pubname = %s
"""
# On Amazon RDS, users get the role rds_replication instead of the REPLICATION attribute.
_MAY_READ = """
SELECT rolsuper OR rolreplication OR EXISTS (
    SELECT FROM pg_roles AS granted
    WHERE granted.rolname = 'rds_replication' AND pg_has_role(reader.oid, granted.oid, 'member'))
FROM pg_roles AS reader WHERE rolname = %s
"""
_SLOT = """
SELECT active, wal_status, confirmed_flush_lsn::text, pg_current_wal_lsn()::text,
    pg_size_pretty(pg_wal_lsn_diff(pg_current_wal_lsn(), confirmed_flush_lsn))
FROM pg_replication_slots WHERE slot_name = %s
"""
_SLOT_STATE = "SELECT active, wal_status FROM pg_replication_slots WHERE slot_name = %s"
_READ_PAST = (
    "SELECT confirmed_flush_lsn > %s::pg_lsn FROM pg_replication_slots WHERE slot_name = %s"
)
#: Seconds between two queries while waiting for the slot to advance.
_SLOT_POLL: Final = 0.5
_REPLAY = (
    "send the missed messages with outbox_replay. They arrive after every message that is enqueued once the"
    " new slot exists, so if order matters, stop enqueueing until the replay is done"
)


class WriteAheadLog(Log):
    """PostgreSQL's write-ahead log, which Debezium reads with the built-in plugin ``pgoutput``."""

    settings: ClassVar[Mapping[str, str]] = {
        "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
        "database.port": "5432",
        "plugin.name": "pgoutput",
        "publication.name": PUBLICATION,
        "publication.autocreate.mode": "disabled",
        # If only other tables are written to, the connector receives nothing, its slot does not
        # advance, and the server keeps the whole log. This heartbeat makes the slot advance. It is
        # not sent to the broker.
        "heartbeat.action.query": f"SELECT pg_logical_emit_message(false, '{PUBLICATION}', '')",
        "message.prefix.exclude.list": PUBLICATION,
    }

    @property
    def connector(self) -> dict[str, str]:
        """Return the Debezium connector's settings for reading this database, without the password."""
        options = self.connection.settings_dict["OPTIONS"]
        tls = {"database.sslmode": str(options["sslmode"])} if "sslmode" in options else {}
        return {
            **super().connector,
            "database.dbname": self._setting("NAME"),
            "slot.name": self.name,
            "table.include.list": f"{self._schema}.{self.table}",
            **tls,
        }

    def findings(self, wait: float = SLOT_WAIT) -> Iterator[Requirement]:
        """Check the PostgreSQL server, and yield a result for each thing that Debezium needs.

        The results cover ``wal_level``, the publication, the user's privileges and the replication
        slot. If the slot has no problem, also wait up to ``wait`` seconds for it to advance.
        """
        [(level,)] = self._ask("SHOW wal_level")
        restart = "ALTER SYSTEM SET wal_level = 'logical', and restart the server."
        yield Requirement(f"wal_level is {level}.", "" if level == "logical" else restart)
        yield self._publication()
        yield self._right()
        slot = self._slot()
        yield slot
        if not slot.remedy:
            yield self._progress(wait)

    def connector_state(self) -> ConnectorState:
        """Return the state of the connector's replication slot. This needs no privilege."""
        found = self._ask(_SLOT_STATE, self.name)
        is_active, status = found[0] if found else (False, "lost")
        if status == "lost":
            return ConnectorState.NO_SLOT
        if not is_active:
            return ConnectorState.STOPPED
        is_behind = status in ("extended", "unreserved")
        return ConnectorState.BEHIND if is_behind else ConnectorState.ATTACHED

    @property
    def _schema(self) -> str:
        [(schema,)] = self._ask(
            "SELECT relnamespace::regnamespace::text FROM pg_class WHERE oid = to_regclass(%s)",
            self.connection.ops.quote_name(self.table),
        ) or [("public",)]
        return str(schema)

    def _publication(self) -> Requirement:
        rows = " WHERE (kind = 'debezium')" if self.is_filtered else ""
        create = (
            f"CREATE PUBLICATION {PUBLICATION} FOR TABLE {self._schema}.{self.table}{rows}"
            " WITH (publish = 'insert', publish_via_partition_root = true);"
        )
        found = self._ask(_PUBLICATION, PUBLICATION)
        if not found:
            return Requirement(f"There is no publication {PUBLICATION}.", create)
        if found == [(True, self.table, self.is_filtered)]:
            return Requirement(
                f"The publication {PUBLICATION} contains only the messages for Debezium."
            )
        return Requirement(
            f"The publication {PUBLICATION} is not limited to the new messages for Debezium. "
            "The connector sends everything that the publication contains.",
            f"DROP PUBLICATION {PUBLICATION}; {create}",
        )

    def _right(self) -> Requirement:
        found = self._ask(_MAY_READ, self.user)
        if found == [(True,)]:
            return Requirement(f"The user {self.user} may read the log.")
        if found:
            return Requirement(
                f"The user {self.user} may not read the log.",
                f"ALTER ROLE {self.user} REPLICATION;",
            )
        return Requirement(
            f"There is no user {self.user}.",
            f"CREATE ROLE {self.user} LOGIN REPLICATION PASSWORD '…';",
        )

    def _slot(self) -> Requirement:
        found = self._ask(_SLOT, self.name)
        create = f"SELECT pg_create_logical_replication_slot('{self.name}', 'pgoutput');"
        if not found:
            text = f"There is no slot {self.name}, so the server keeps no log for a connector."
            if self._has_messages():
                text += f" Messages for Debezium were already enqueued. Create the slot, then {_REPLAY}."
            return Requirement(text, create)
        [(is_active, status, read, written, behind)] = found
        if status == "lost":
            return Requirement(
                f"The slot {self.name} is lost: the server has removed log entries that the "
                "connector had not read.",
                f"Stop the connector. SELECT pg_drop_replication_slot('{self.name}'); {create} Start the"
                f" connector without its old offsets, then {_REPLAY}.",
            )
        text = f"The slot {self.name} is read up to {read}; the log ends at {written}, {behind} further."
        if not is_active:
            return Requirement(f"{text} No connector reads it.", "Start the connector.")
        if status != "reserved":
            return Requirement(
                f"{text} The server keeps more than max_wal_size for it.",
                "Check the connector's log to see why it is behind, before the disk fills "
                "up or the slot is lost.",
            )
        return Requirement(text)

    def _has_messages(self) -> bool:
        """Return whether the outbox holds a message for Debezium."""
        model = apps.get_model("django_outbox", "OutboxMessage")
        if model._meta.db_table not in self.connection.introspection.table_names():
            return False
        return bool(
            model._base_manager.using(self.connection.alias).filter(kind="debezium").exists()
        )

    def _progress(self, wait: float) -> Requirement:
        """Check that Debezium's replication slot advances within ``wait`` seconds.

        There is no wait if the connector has already read the whole log. An active slot is not
        enough, because a connector that cannot publish stays connected. A healthy connector
        advances the slot even while nothing is enqueued, because it sends heartbeats.
        """
        stuck = Requirement(
            f"The slot {self.name} has not advanced in {wait:g} s, although a connector is attached to it.",
            "Look in the connector's log for a missing topic, a missing permission, an unreachable broker or"
            " a message that is too large. If its offset.flush.interval.ms is long, use a longer --wait.",
        )
        found = self._ask(_SLOT, self.name)
        if not found:
            return self._slot()
        [(_, _, read, written, _)] = found
        if read == written:
            return Requirement("The connector has read the whole log.")
        if not wait:
            return Requirement(
                "With --wait 0, the slot's progress is not checked.", is_verified=False
            )
        deadline = monotonic() + wait
        while self._ask(_READ_PAST, read, self.name) != [(True,)]:
            if monotonic() >= deadline:
                return stuck
            sleep(_SLOT_POLL)
        return Requirement(f"The slot {self.name} advances.")


_VARIABLES = {"log_bin": "ON", "binlog_format": "ROW", "binlog_row_image": "FULL"}
_RIGHTS = """
SELECT count(DISTINCT privilege_type) FROM information_schema.user_privileges
WHERE grantee LIKE %s AND privilege_type IN ('REPLICATION SLAVE', 'REPLICATION CLIENT', 'BINLOG MONITOR')
"""
# Without the PROCESS privilege, a user sees only their own connections.
_HAS_NO_READER = """
SELECT EXISTS (
    SELECT 1 FROM information_schema.user_privileges
    WHERE privilege_type = 'PROCESS' AND REPLACE(grantee, '''', '') = CURRENT_USER()
) AND NOT EXISTS (SELECT 1 FROM information_schema.processlist WHERE command LIKE %s)
"""


class BinaryLog(Log):
    """The binary log of MySQL and MariaDB."""

    settings: ClassVar[Mapping[str, str]] = {
        "connector.class": "io.debezium.connector.mysql.MySqlConnector",
        "database.port": "3306",
        "include.schema.changes": "false",
        "schema.history.internal.store.only.captured.tables.ddl": "true",
    }

    @property
    def connector(self) -> dict[str, str]:
        """Return the Debezium connector's settings for reading this database, without the password."""
        settings = {
            **super().connector,
            # Every server and reader in a replication setup needs a unique id.
            "database.server.id": str(crc32(self.name.encode()) % 2**31 + 1),
            "database.include.list": self._setting("NAME"),
            "table.include.list": f"{self._setting('NAME')}.{self.table}",
        }
        if compat.is_mariadb(self.connection):
            settings["connector.class"] = "io.debezium.connector.mariadb.MariaDbConnector"
        return settings

    def findings(self, wait: float = SLOT_WAIT) -> Iterator[Requirement]:
        """Check the binary log's settings and Debezium's privilege to read it, and yield the results.

        ``wait`` is ignored, because the server does not record the connector's progress.
        """
        places = ", ".join(["%s"] * len(_VARIABLES))
        found = dict(
            self._ask(f"SHOW GLOBAL VARIABLES WHERE Variable_name IN ({places})", *_VARIABLES)
        )
        for name, needed in _VARIABLES.items():
            value = found.get(name, "not there")
            remedy = f"Set {name} = {needed} in the server's configuration, and restart it."
            yield Requirement(f"{name} is {value}.", "" if value == needed else remedy)
        [(rights,)] = self._ask(_RIGHTS, f"'{self.user}'@%")
        yield Requirement(
            f"The user {self.user} may {'' if rights == 2 else 'not '}read the log, as far as can be seen.",
            ""
            if rights == 2
            else f"GRANT SELECT, RELOAD, REPLICATION SLAVE, REPLICATION CLIENT ON *.* TO '{self.user}';",
        )
        yield Requirement(
            "This database does not record how far the connector has read. Monitor the connector itself.",
            is_verified=False,
        )

    def connector_state(self) -> ConnectorState:
        """Return ``STOPPED`` if it is certain that nothing reads the binary log, or else ``UNKNOWN``.

        A client that reads the log may be a replica rather than the connector.
        """
        [(has_no_reader,)] = self._ask(_HAS_NO_READER, "Binlog Dump%")
        return ConnectorState.STOPPED if has_no_reader else ConnectorState.UNKNOWN


def connector_state(alias: str) -> ConnectorState | None:
    """Return the state of this database's connector, or None if Debezium cannot read the database."""
    log = _LOGS.get(connections[alias].vendor)
    return log(alias).connector_state() if log else None


_LOGS: Final[Mapping[str, type[Log]]] = {"postgresql": WriteAheadLog, "mysql": BinaryLog}


def log_class(alias: str) -> type[Log]:
    """Return the class that configures and checks Debezium for this database, without connecting.

    :raises ImproperlyConfiguredOutbox: If Debezium cannot publish from this database.
    """
    vendor = connections[alias].vendor
    if vendor not in _LOGS:
        raise no_change_log(alias, vendor)
    return _LOGS[vendor]
