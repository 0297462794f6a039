"""Keep the keys that a process has loaded, and reload them when their source may have changed.

Keys are reloaded when they are used after the reload interval has passed, and when a value names a
key id that is unknown. There is no timer, so this also works in forked and suspended processes. A
provider that uses the network is reloaded in a thread, so that its outage does not delay callers
that already have their keys.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from copy import copy
from functools import partial
from time import monotonic

from django_outbox.encryption.exceptions import EncryptionError, provider_outage
from django_outbox.foundation.background import reset_after_fork
from django_outbox.foundation.background.agenda import Track, agenda
from django_outbox.foundation.libraries.loggers import lasting_logger

logger = lasting_logger("django_outbox.encryption")


#: The seconds to wait before asking a key provider again, after it failed or did not have a
#: requested key id.
ASK_AGAIN_AFTER = 5.0
#: The maximum number of reloads that unknown key ids can cause within ``ASK_AGAIN_AFTER`` seconds.
_UNKNOWN_KIDS = 3
#: The seconds for which a caller that needs an unknown key waits for a background reload.
_WAIT_FOR_KEY = 10.0
#: The seconds for which a caller waits for a background reload if its keys are merely old, or if
#: the provider failed last time.
_WAIT_BRIEFLY = 0.5


class LoadedKeys[Keys]:
    """A thread-safe cache of one keyring's or topic's keys, which reloads them periodically.

    :param name: The name of the keyring or topic, for the log.
    :param load: Returns the keys from their provider. It receives the keys in use, or None, and
        returns that same object if nothing has changed.
    :param local: Whether ``load`` is fast and needs no network.
    :param interval: The seconds between reloads, or None to never reload automatically.
    :param changed: Called after a reload has replaced the keys.
    """

    def __init__(
        self,
        name: str,
        load: Callable[[Keys | None], Keys],
        *,
        local: bool,
        interval: float | None,
        changed: Callable[[], None],
    ) -> None:
        #: The keys in use, or None if they have not been loaded yet.
        self.keys: Keys | None = None
        self._name = name
        self._load = load
        self._local = local
        self._interval = math.inf if interval is None else interval
        self._changed = changed
        self._due = 0.0
        self._failure: EncryptionError | None = None
        #: When each unknown key id last caused a reload.
        self._unknown: dict[str, float] = {}
        self.forget_threads()
        reset_after_fork(self.forget_threads)

    def forget_threads(self) -> None:
        """Reset the locks and any running reload, because threads do not survive a fork."""
        self._lock = threading.RLock()
        self._asking = threading.RLock()
        #: While a reload is running, the event that it sets when it ends.
        self._reloading: threading.Event | None = None

    def current(self) -> Keys:
        """Return the cached keys, loading them on first use and reloading them when that is due.

        Only the first load can raise an error. If a reload fails, the old keys stay in use.
        """
        keys = self.keys
        if keys is None:
            return self._first()
        overdue = monotonic() - self._due
        if overdue < 0:
            return keys
        # The keys of a process that was idle may be several rotations old.
        was_idle = overdue > self._interval and self._failure is None
        self._reload().wait(_WAIT_BRIEFLY if was_idle else 0)
        return self.keys or keys

    def looking_for(self, kid: str) -> Keys:
        """Reload the keys to find the unknown key id ``kid``, and return the current keys.

        The result may still lack ``kid``. The reload is skipped if automatic reloading is off, or
        if this id or several other ids have caused a reload in the last few seconds. Raise
        ``KeyringError`` if the provider is unreachable, because it may have the key.
        """
        keys = self.keys or self._first()
        if self._interval == math.inf:
            return keys
        with self._asking:
            now = monotonic()
            recent = {k: at for k, at in self._unknown.items() if now - at < ASK_AGAIN_AFTER}
            if kid not in recent and len(recent) < _UNKNOWN_KIDS:
                patience = _WAIT_BRIEFLY if self._failure else _WAIT_FOR_KEY
                # A running reload may have read the keys before this one was added.
                running = self._reloading
                if running is None or running.wait(patience):
                    self._reload().wait(patience)
                self._unknown = {**recent, kid: monotonic()}
        if (failure := self._failure) and provider_outage(failure):
            raise copy(failure)
        return self.keys or keys

    def replace(self, keys: Keys) -> None:
        """Replace the cached keys, and restart the reload interval."""
        self._due, self._failure = monotonic() + self._interval, None
        self.keys = keys

    def _first(self) -> Keys:
        # Concurrent threads share one request, and also its failure, so that they do not wait for
        # one timeout each.
        with self._lock:
            if self.keys is not None:
                return self.keys
            if self._failure is not None and monotonic() < self._due:
                raise copy(self._failure)
            try:
                keys = self._load(None)
            except EncryptionError as error:
                if not self._local and provider_outage(error):
                    self._due, self._failure = monotonic() + ASK_AGAIN_AFTER, copy(error)
                raise
            self.replace(keys)
            return keys

    def _reload(self) -> threading.Event:
        """Start a reload unless one is running, and return the event that is set when it ends."""
        with self._lock:
            if self._reloading is not None:
                return self._reloading
            done = self._reloading = threading.Event()
            self._due = monotonic() + self._interval
        track = Track("keys", done, is_urgent=True)
        if self._local or not agenda.plan(partial(self._run, done), track=track):
            agenda.cancel(track)
            self._run(done)
        return done

    def _run(self, done: threading.Event) -> None:
        old = self.keys
        try:
            keys = self._load(old)
        except EncryptionError as error:
            if str(error) != str(self._failure):
                logger.warning(
                    "could not reload keys, so the old keys stay in use: %s",
                    error,
                    extra={"event": "keys_reload_failed", "keyring": self._name},
                )
            self._failure = copy(error)
        else:
            if self.keys is old:  # Otherwise reload_keyrings() has loaded newer keys meanwhile.
                self.replace(keys)
                if keys is not old:
                    self._changed()
                    logger.info(
                        "reloaded the keys of %s",
                        self._name,
                        extra={"event": "keys_reloaded", "keyring": self._name},
                    )
        finally:
            self._reloading = None
            done.set()
