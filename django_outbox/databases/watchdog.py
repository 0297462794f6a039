"""End the wait for a database connection that has gone silent.

A proxy can stop forwarding while it keeps the connection open. TCP's timeouts do not notice that,
because the proxy's machine still answers, and the server's timeouts cannot reach the client.

A plain deadline would also end slow statements, such as a handler's report. So when a statement has
had no answer for a quarter of the lease, a background thread asks the server, on a new connection,
whether it is working on that statement. If it is not, or if connecting times out, the thread shuts
the socket down, and the waiting thread gets the driver's error for a lost connection. The thread also
ends the session on the server, where it would keep its locks. A connection is never cut while its
client is the slow side, or while data is still moving.

Once connecting has timed out, only a background thread waits for further timeouts. Cleaning up takes
several steps that each connect, so a process that is stopping would otherwise need minutes.

Statements also give way to a fork that waits for them. See foundation/background/agenda.py.

This costs one query for each new connection, and a short connection every quarter of a lease during
a slow statement. A pooler gives a session to another client after each transaction, so a session is
ended only while the handler's transaction lasts.

In a gevent worker, a silent connection of psycopg2 or mysqlclient is not noticed.
"""

from __future__ import annotations

import selectors
import socket
import struct
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from math import ceil, inf
from time import monotonic, sleep
from typing import Any, Final

from django.db.backends.base.base import BaseDatabaseWrapper

from django_outbox.conf import outbox_settings
from django_outbox.databases import compat
from django_outbox.databases.sessions import SESSIONS, Session
from django_outbox.foundation.background import register_at_fork
from django_outbox.foundation.background.agenda import Track, agenda
from django_outbox.foundation.logs.safety import get_logger

logger = get_logger(__name__)

#: Seconds between two looks at the statements that are waiting.
_TICK: Final = 0.25
#: The shortest wait before the server is asked, and the seconds until it is asked a second time.
_SHORTEST: Final = 1.0
#: The seconds until the first look at a statement, which cannot be overdue any sooner.
_FIRST_LOOK: Final = _SHORTEST
#: The shortest and the longest timeout for connecting, in seconds.
_CONNECT_TIMEOUTS: Final = (3, 10)
#: If connecting takes this many seconds and fails, the server counts as silent.
_SLOW_FAILURE: Final = 1.5
#: If this many seconds pass between two looks, the process itself was blocked.
_BLOCKED: Final = _FIRST_LOOK + 2 * _TICK
#: The seconds after which a fork ends a statement that is stuck. Only a pool's fork waits that long.
_FORK_HURRY = 2.5
#: The seconds after which a fork first ends a statement that is making progress.
_FORK_PATIENCE = 5.0
#: For this many seconds after a fork, another one is expected.
_NEXT_FORK = 15.0
#: For this many seconds, a job tries to reach the server in order to end an abandoned session.
_KEEP_TRYING: Final = 600.0
#: From Linux's ``struct tcp_info``: the number of retransmissions, and the milliseconds since data
#: was last sent and received.
_TCP_INFO: Final = struct.Struct("2xB41xI4xI")
#: Without this flag, which macOS and Windows lack, wrapping a descriptor in a socket object applies
#: ``socket.setdefaulttimeout()`` to it. That makes the driver's socket non-blocking.
_LEAVE_MODE: Final[int] = getattr(socket, "SOCK_NONBLOCK", 0)

#: The alias, host and port of a database.
type _Server = tuple[str, object, object]


def watch(connection: BaseDatabaseWrapper) -> None:
    """Make the statements of this Django connection fail if it goes silent.

    The connection must be one of PostgreSQL, MySQL or MariaDB. This applies from the next time that
    it connects. It does not apply while the connection uses Django's pool.
    """
    _watch_of(connection).is_lasting = True


@contextmanager
def watching(connection: BaseDatabaseWrapper) -> Iterator[None]:
    """Do the same as ``watch()``, but only during the block, and also for an open or pooled connection."""
    watched = _watch_of(connection)
    try:
        watched.is_in_block = True
        watched.adopt()
        yield
    finally:
        watched.is_in_block = False


def _watch_of(connection: BaseDatabaseWrapper) -> _Watch:
    if "_outbox_watch" not in vars(connection):
        vars(connection)["_outbox_watch"] = _Watch(connection)
    watched: _Watch = vars(connection)["_outbox_watch"]
    return watched


def is_watched(connection: BaseDatabaseWrapper) -> bool:
    """Return whether ``watch()`` or ``watching()`` applies to this connection now."""
    watched: _Watch | None = vars(connection).get("_outbox_watch")
    if watched is None:
        return False
    return watched.is_in_block or (watched.is_lasting and not _is_pooled(connection))


def _is_pooled(connection: BaseDatabaseWrapper) -> bool:
    return bool(connection.settings_dict["OPTIONS"].get("pool"))


def note_transaction(connection: BaseDatabaseWrapper, identity: str) -> None:
    """Record the result of ``sessions.TRANSACTION``, which this connection has just selected.

    Behind a pooler, this lets the watchdog find and end the transaction's session.
    """
    if watched := vars(connection).get("_outbox_watch"):
        watched.note_transaction(identity)


def session_of(connection: BaseDatabaseWrapper) -> Session:
    """Return the session of a watched connection, or None if it is unknown, as behind a pooler."""
    link = _link_of(connection)
    return link.session if link else None


def cut(connection: BaseDatabaseWrapper) -> None:
    """Shut down the socket of a connection that another thread may be waiting for."""
    driver = connection.connection
    (_link_of(connection) or _Link(driver, compat.socket_of(driver))).cut()


def _link_of(connection: BaseDatabaseWrapper) -> _Link | None:
    return getattr(vars(connection).get("_outbox_watch"), "_link", None)


def patience() -> float:
    """Return the seconds for which a process may fail to notice that its server has been replaced."""
    return max(outbox_settings().lease.total_seconds() / 4, _SHORTEST)


@dataclass(eq=False, slots=True)
class _Link:
    """One connection of the driver."""

    driver: Any
    descriptor: int
    """It is read once, because a driver may not give it out while a statement is running."""
    address: object = None
    session: Session = None
    transaction: Session = None
    """Behind a pooler, the session that serves the current transaction, if it is known."""
    opened: float = field(default_factory=monotonic)

    @property
    def known_session(self) -> Session:
        return self.session or self.transaction

    def __post_init__(self) -> None:
        if _LEAVE_MODE or socket.getdefaulttimeout() is None:
            with suppress(OSError), self._socket() as borrowed:
                self.address = borrowed.getsockname()

    def quiet_for(self) -> float | None:
        """Return the seconds since data last moved, or None if the system does not tell.

        The result is zero while there is data that the client has not read yet.
        """
        with suppress(OSError, ValueError, struct.error):
            with selectors.DefaultSelector() as selector:
                selector.register(self.descriptor, selectors.EVENT_READ)
                if selector.select(0):
                    return 0.0
            if sys.platform == "linux":
                with self._socket() as borrowed:
                    info = borrowed.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
                repeats, sent, received = _TCP_INFO.unpack(info)
                if sent or received:  # Sandboxes such as gVisor leave them empty.
                    return float(received if repeats else min(sent, received)) / 1000
        return None

    def cut(self) -> None:
        """Shut the socket down, which ends a wait in another thread. The driver still closes it."""
        with suppress(OSError), self._socket() as borrowed:
            # The descriptor may have been reused.
            if self.address in (None, borrowed.getsockname()):
                borrowed.shutdown(socket.SHUT_RDWR)

    def _socket(self) -> socket.socket:
        kind = socket.SOCK_STREAM | _LEAVE_MODE
        return socket.socket(type=kind, fileno=socket.dup(self.descriptor))


@dataclass(frozen=True, slots=True)
class _Silence:
    """A recent attempt to connect that has timed out."""

    until: float
    """The monotonic time after which it no longer says anything about the server."""
    error: Callable[[], Exception]


@dataclass(eq=False, slots=True)
class _Wait:
    """A call that is waiting for the server."""

    link: _Link
    thread: Any
    began: float
    since: float
    """The monotonic time at which it began, or at which the server was last asked about it."""


class _Watch:
    """Tells the watchdog when one Django connection waits, and examines a wait that takes long."""

    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        self._connection = connection
        self._sessions = SESSIONS[connection.vendor]
        self._error: type[Exception] = connection.Database.Error  # type: ignore[attr-defined]
        self._patience = patience()
        shortest, longest = _CONNECT_TIMEOUTS
        self._connect_timeout = min(max(ceil(self._patience), shortest), longest)
        self._link: _Link | None = None
        self.is_lasting = self.is_in_block = False
        compat.wrap_method(connection, "get_new_connection", self._connect)
        compat.wrap_method(connection, "init_connection_state", self._initialize)
        compat.wrap_round_trips(connection, self._waiting)

    def _connect(self, connect: Callable[[Any], Any], params: dict[str, Any]) -> Any:
        __traceback_hide__ = True
        self._link = None
        _watchdog.waits.pop(self, None)  # An interrupted handler may have left one behind.
        if not is_watched(self._connection) or _is_pooled(self._connection):
            return connect(params)
        if silence := self._silence:
            agenda.plan(self._probe, key="probe", track=Track("watchdog", self._server))
            raise silence.error()
        self._link = self._open(connect, params)
        return self._link.driver

    @property
    def _server(self) -> _Server:
        settings = self._connection.settings_dict
        return self._connection.alias, settings["HOST"], settings["PORT"]

    @property
    def _silence(self) -> _Silence | None:
        silence = _watchdog.silences.get(self._server)
        return silence if silence and monotonic() < silence.until else None

    def _probe(self) -> None:
        with suppress(self._error), self._second_connection():
            pass
        agenda.cancel(Track("watchdog", self._server))  # This also answers the later requests.

    def _open(self, connect: Callable[[Any], Any], params: dict[str, Any]) -> _Link:
        __traceback_hide__ = True  # The parameters include the password.
        params = {"connect_timeout": self._connect_timeout, **params}
        server = self._server
        began = monotonic()
        try:
            driver = compat.connect_in_time(self._connection, connect, params)
        except self._error as error:
            if monotonic() < began + _SLOW_FAILURE:
                _watchdog.silences.pop(server, None)
            else:  # It lasts until the next probe has had time to renew it.
                until = monotonic() + self._connect_timeout + _SHORTEST
                _watchdog.silences[server] = _Silence(until, partial(type(error), *error.args))
            raise
        _watchdog.silences.pop(server, None)
        return _Link(driver, compat.socket_of(driver))

    def adopt(self) -> None:
        """Watch an open connection that this object has not opened itself."""
        driver = self._connection.connection
        if (
            driver is not None
            and self._link is None
            and not compat.in_atomic_block(self._connection)
        ):
            with suppress(self._error):  # If it is broken, the next statement says so.
                self._link = _Link(driver, compat.socket_of(driver))
                self._identify()

    def _initialize(self, initialize: Callable[[], None]) -> None:
        if self._link:
            self._identify()
        elif self.is_in_block:
            self.adopt()
        self._waiting(initialize)

    def _identify(self) -> None:
        link = self._link
        if link and self._connection.settings_dict["AUTOCOMMIT"]:
            # If the connection is broken, the next statement says so.
            with suppress(self._error):
                link.session = self._waiting(self._sessions.identify, link.driver)

    def _waiting[T](self, call: Callable[..., T], *args: Any) -> T:
        __traceback_hide__ = True  # The arguments include the statement's parameters.
        link = self._link
        if link is None or not (self.is_lasting or self.is_in_block):
            return call(*args)
        waits = _watchdog.waits
        outer = waits.get(self)
        try:
            now = monotonic()
            waits[self] = _Wait(link, compat.current_thread(), now, now)
            if now > _watchdog.looks_until:
                _watchdog.start()
            return call(*args)
        finally:
            if outer is None:
                waits.pop(self, None)
            else:
                waits[self] = outer
            if link.transaction and self._sessions.is_between_transactions(link.driver):
                link.transaction = None

    def note_transaction(self, identity: str) -> None:
        link = self._link
        if link and not link.session and not self._sessions.is_between_transactions(link.driver):
            link.transaction = (identity,)

    def is_overdue(self, wait: _Wait) -> bool:
        """Return whether it is time to ask the server about this wait."""
        return monotonic() > wait.since + self._allowance(wait)

    def _allowance(self, wait: _Wait) -> float:
        return (
            _SHORTEST if self._is_suspect(wait) or agenda.fork_delay() > _TICK else self._patience
        )

    def _is_suspect(self, wait: _Wait) -> bool:
        # Connections usually go silent together, and threads may use them one after the other.
        return wait.link.opened < _watchdog.last_cut.get(self._server, -inf)

    def examine(self, wait: _Wait) -> None:
        """Cut the connection if no answer is coming, or if a fork cannot wait for it."""
        alias = self._connection.alias
        text = "A connection to the database %r %s, so it is closed."
        try:
            if self._is_silent(wait):
                _watchdog.last_cut[self._server] = monotonic()
                extra = {"event": "connection_silent", "database": alias}
                logger.warning(text, alias, "has stopped answering", extra=extra)
                self._abandon(wait.link)
            elif agenda.fork_delay() > _FORK_HURRY and (reason := self._reason_to_give_way(wait)):
                extra = {"event": "fork_delayed", "database": alias}
                logger.warning(text, alias, f"{reason} and delays a fork", extra=extra)
                self._abandon(wait.link)
        finally:
            wait.since = monotonic()

    def _is_silent(self, wait: _Wait) -> bool:
        """Test twice, or only once if a fork is waiting."""
        if (is_known := self._is_known_silent(wait)) or not self._is_in_vain(wait):
            return is_known
        if agenda.fork_delay() > _FORK_HURRY:
            return True
        sleep(_SHORTEST)
        return self._is_known_silent(wait) or self._is_in_vain(wait)

    def _reason_to_give_way(self, wait: _Wait) -> str | None:
        delay = min(agenda.fork_delay(), monotonic() - wait.began)
        if delay > _watchdog.fork_patience and self._is_pending(wait):
            _watchdog.fork_patience = 2 * delay  # So a slow search finishes in the end.
            return "runs a slow statement"
        if session := wait.link.known_session:
            with suppress(self._error), self._second_connection() as driver:
                if self._sessions.is_locked_out(driver, session) and self._is_pending(wait):
                    return "waits for a lock"
        return None

    def _is_known_silent(self, wait: _Wait) -> bool:
        """Return whether the tests of another connection have already failed to reach the server."""
        return bool(self._is_suspect(wait) and self._silence and self._is_pending(wait))

    def _is_in_vain(self, wait: _Wait) -> bool:
        if not self._is_pending(wait):
            return False
        link = wait.link
        is_connected = False
        began = monotonic()
        try:
            with self._second_connection() as driver:
                is_stalled = (link.quiet_for() or 0) > self._patience
                is_connected = True
                if self._sessions.is_working(driver, link.known_session, wait.began, is_stalled):
                    return False
        except self._error as error:
            # Only a timeout while connecting is evidence. A busy server, a proxy that takes no new
            # clients or a failed DNS lookup says nothing about the open connection.
            if is_connected or not self._silence or self._sessions.is_refusal(error):
                return False
            # Under gevent, connecting also times out while another handler computes.
            if _watchdog.was_blocked_since(began):
                return False
        return self._is_pending(wait)

    def _is_pending(self, wait: _Wait) -> bool:
        """Return whether the call still waits for the server, and nothing is being sent or received."""
        if _watchdog.waits.get(self) is not wait:
            return False
        quiet = wait.link.quiet_for()
        if quiet is not None and quiet < self._allowance(wait) / 2:
            return False
        with suppress(self._error):
            return compat.awaits_answer(wait.link.driver, wait.thread)
        return False

    def _abandon(self, link: _Link) -> None:
        session = link.known_session
        began = monotonic()

        def end_session() -> float | None:
            is_over = self._end_session(session) or monotonic() > began + _KEEP_TRYING
            return None if is_over else self._patience

        # The session ends first, because a process that is stopping exits right after the cut.
        if self._silence or end_session():
            agenda.plan(end_session, self._patience, track=Track("watchdog", link))
        link.cut()

    def _end_session(self, session: Session) -> bool:
        if session is None:
            return True
        with suppress(self._error), self._second_connection() as driver:
            self._sessions.end(driver, session)
            return True
        return False

    @contextmanager
    def _second_connection(self) -> Iterator[Any]:
        """Yield a new connection of the driver to the same database. It is cut after a few seconds."""
        __traceback_hide__ = True
        settings = self._connection.settings_dict
        options = {name: value for name, value in settings["OPTIONS"].items() if name != "pool"}
        other = type(self._connection)({**settings, "OPTIONS": options}, self._connection.alias)
        is_forking = monotonic() < agenda.fork_wanted_at + _NEXT_FORK
        seconds = min(_CONNECT_TIMEOUTS) if is_forking else self._connect_timeout
        params = {**other.get_connection_params(), "connect_timeout": seconds}
        link = self._open(other.get_new_connection, params)
        deadline = Track("watchdog", link, is_urgent=True)
        with closing(link.driver):
            agenda.plan(link.cut, seconds, track=deadline)
            try:
                yield link.driver
            finally:
                agenda.cancel(deadline)


class _Watchdog:
    """The job of this process that looks for overdue statements."""

    def __init__(self) -> None:
        self.forget()

    def forget(self) -> None:
        """Start from scratch, as a forked process must: it has none of its parent's jobs."""
        self.waits: dict[_Watch, _Wait] = {}
        self.last_cut: dict[_Server, float] = {}
        """The monotonic time at which a connection was last found to be silent."""
        self.silences: dict[_Server, _Silence] = {}
        self.fork_patience = _FORK_PATIENCE
        self.looks_until = -inf
        """The monotonic time until which a statement can rely on the look that is planned."""
        self._looked_at = -inf
        self._resumed_at = -inf

    def was_blocked_since(self, moment: float) -> bool:
        """Return whether the looks were held up since that time. A statement must have waited throughout."""
        return self._resumed_at > moment or monotonic() > self._looked_at + _BLOCKED

    def start(self) -> None:
        self.looks_until = monotonic() + _FIRST_LOOK - _TICK
        agenda.plan(self._look, _FIRST_LOOK, self, Track("watchdog", is_urgent=True))

    def _look(self) -> float | None:
        self.looks_until = -inf
        now = monotonic()
        if now > self._looked_at + _BLOCKED:
            self._resumed_at = now
        self._looked_at = now
        waits = self.waits.copy()
        for watched, wait in waits.items():
            if watched.is_overdue(wait):
                wait.since = inf
                track = Track("watchdog", wait, is_urgent=True)
                agenda.plan(partial(watched.examine, wait), track=track)
        return _TICK if waits else None


_watchdog: Final = _Watchdog()
register_at_fork(after_in_child=_watchdog.forget)
