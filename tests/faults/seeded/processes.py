"""Child processes that can be killed and paused, and services that restart them as systemd would."""

import os
import signal
import sys
import threading
import time
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.support import forks
from tests.support.children import extra_time_to_stop, signal_groups

#: The seconds in which a process must exit after SIGTERM.
STOP_PATIENCE = 40
#: For this many seconds after its start, a process may not have installed its signal handlers.
_STARTUP = 15


def writing_to(folder):
    """Return the command line, by process id, of each process whose output goes to a log in the folder."""
    found = {}
    for each in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (each / "fd/2").readlink().parent == folder:
                found[int(each.name)] = (each / "cmdline").read_text().replace("\0", " ")[:60]
    return found


class Process:
    """One run of ``python -m ARGUMENTS``, in its own process group."""

    def __init__(self, arguments, environment, log):
        self.expected_codes = set()
        """The exit codes that the signals sent so far can explain."""
        self._began, self._ended = time.monotonic(), threading.Event()
        self._patience = STOP_PATIENCE + extra_time_to_stop(arguments)
        with log.open("ab") as file:
            self._child = forks.Popen(
                [sys.executable, "-m", *arguments],
                env=os.environ | environment,
                stdout=file,
                stderr=file,
                start_new_session=True,
            )

    @property
    def pid(self):
        return self._child.pid

    def wait(self):
        """Wait for the end of the process, kill the children that it has left, and return its exit code."""
        self._child.wait()
        self._send(signal.SIGKILL, to=os.killpg)
        self._ended.set()
        return self._child.returncode

    def kill(self):
        self.expected_codes.add(-signal.SIGKILL)
        self._send(signal.SIGKILL)

    def kill_child(self):
        """Kill one process of a Celery worker's pool, or of a supervisor."""
        pid = self._child.pid
        with suppress(OSError):
            if children := Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
                os.kill(int(children[-1]), signal.SIGKILL)

    def pause(self, seconds):
        if not self._ended.is_set():
            with self.frozen():
                time.sleep(seconds)

    @contextmanager
    def frozen(self):
        """Freeze the process and its children, like a virtual machine that is suspended."""
        groups = signal_groups(self._child.pid, signal.SIGSTOP)
        try:
            yield
        finally:
            for group in groups:  # Their supervisor may have been killed meanwhile.
                with suppress(ProcessLookupError):
                    os.killpg(group, signal.SIGCONT)

    def terminate(self):
        """Send SIGTERM, and return whether the process has ended in time. Otherwise, kill it."""
        if 0 in self.expected_codes:  # A second signal ends a process at once.
            self.expected_codes |= {130, -signal.SIGTERM}
        if time.monotonic() < self._began + _STARTUP:
            self.expected_codes.add(-signal.SIGTERM)
        self.expected_codes.add(0)
        self._send(signal.SIGTERM)
        has_ended = self._ended.wait(self._patience)
        if not has_ended:
            self.kill()
        return has_ended

    def _send(self, number, to=os.kill):
        if not self._ended.is_set():
            with suppress(ProcessLookupError):
                to(self._child.pid, number)


class Service:
    """Keeps one process running, and reports exits that no fault explains."""

    def __init__(self, name, roles, start, proxies, report, usual_codes=()):
        self.name, self.roles, self.proxies = name, roles, proxies
        self._start, self._report, self._usual_codes = start, report, usual_codes
        self._is_closing, self._lock = False, threading.Lock()
        self.process = start()
        self._thread = threading.Thread(target=self._supervise)
        self._thread.start()

    def stop(self):
        """Stop the process gracefully. Another one takes its place."""
        if not self.process.terminate():
            self._report("did_not_stop", self.name)

    def close(self):
        with self._lock:
            self._is_closing = True
        self.stop()
        self._thread.join()
        for proxy in self.proxies.values():
            proxy.close()

    def _supervise(self):
        while True:
            code = self.process.wait()
            if code not in {*self.process.expected_codes, *self._usual_codes}:
                self._report("unexpected_exit", f"{self.name} with code {code}")
            with self._lock:
                if self._is_closing:
                    return
                self.process = self._start()
