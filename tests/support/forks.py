"""``subprocess.Popen`` and ``run`` for Python processes, without importing the libraries each time.

Imports are most of the work of a process that a test starts. So a server imports the libraries and
some modules of this package, and then forks. The test adopts the new process, and can
signal it and wait for it as usual. The process loads its own settings, apps and models. The fork server of
``multiprocessing`` would not do, because it offers no pipes.

Any other command is started in the usual way. So is every command if ``TEST_NO_FORKS`` is set.

Forked processes share a hash seed, and after a success they exit without freeing their objects or
flushing files that are still open. A test of that, or of what is imported, needs ``subprocess`` or the
fixture ``no_forks``.
"""

import atexit
import ctypes
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import threading
from contextlib import contextmanager
from functools import cache
from pathlib import Path

_STARTUP = Path(__file__).with_name("startup")
#: What most processes import. None of these may read Django's settings, or import a module from which
#: the package concludes that a project uses a feature, as in django_outbox/parts.py.
_DJANGO = (
    "django.contrib.admin",
    "django.contrib.auth.checks",
    "django.contrib.staticfiles.checks",
    "django.core.management.commands.migrate",
    "django.db.backends.base.operations",
    "django.db.backends.base.schema",
    "django.db.migrations.writer",
    "django.db.models.sql.compiler",
    "django.test",
    "django_outbox.consumers.activity",
    "django_outbox.consumers.guard",
    "django_outbox.operations.dead_letters.own_transports",
    "django_outbox.relay.breakers",
    "cryptography.fernet",
    "cryptography.hazmat.primitives.ciphers.aead",
    "environ",
    "pika",
    "psycopg",
    "pymysql",
    "sqlite3",
)
#: The package behaves differently once Celery is imported, so only Celery's commands get these.
_CELERY = (
    "celery.app.amqp",
    "celery.apps.beat",
    "celery.apps.worker",
    "celery.backends.base",
    "celery.bin.celery",
    "celery.concurrency.prefork",
    "celery.worker.consumer",
    "cffi.cparser",
    "kombu.transport.pyamqp",
    "kombu.transport.redis",
)
#: Python and Celery read these variables when they start, so each value gets its own server.
_READ_EARLY = ("PYTHON", "C_FORCE_ROOT", "LANG", "LC_", "TZ")
#: These must patch the standard library before anything else is imported.
_PATCHING = ("gevent", "eventlet")
#: A shell would only split such a line at its spaces.
_PLAIN_WORDS = r"[\w .,:=/@%-]+"
_PR_SET_CHILD_SUBREAPER = 36
_lock = threading.Lock()


class Popen(subprocess.Popen):
    def _execute_child(self, arguments, *rest):
        executable, preexec_fn, _, pass_fds, cwd, env, _, _, shell = rest[:9]
        pipes = stdin, _, _, stdout, _, stderr = rest[9:15]
        *_, gid, groups, uid, _, new_session, process_group = rest
        is_usual = not any([executable, preexec_fn, pass_fds, shell, gid, groups, uid])
        request = is_usual and _request(arguments, cwd or ".", os.environ if env is None else env)
        with _lock:
            server = request and _server(*request.pop("server"))
            if not server or not server.suits(request):
                return super()._execute_child(arguments, *rest)
            streams = [n if each == -1 else each for n, each in enumerate([stdin, stdout, stderr])]
            request |= {"new_session": new_session, "process_group": process_group}
            self.pid = server.fork(request, streams)
        self._child_created = True
        return self._close_pipe_fds(*pipes)


def run(arguments, *, input=None, timeout=None, capture_output=False, **options):  # noqa: A002
    """Like ``subprocess.run()``."""
    if input is not None:
        options["stdin"] = subprocess.PIPE
    if capture_output:
        options["stdout"] = options["stderr"] = subprocess.PIPE
    with Popen(arguments, **options) as process:
        try:
            output = process.communicate(input, timeout)
        finally:
            process.kill()
    return subprocess.CompletedProcess(arguments, process.returncode, *output)


def _python_arguments(command, path):
    """Return the arguments for this Python that run the command, or none if it is another program."""
    program, *arguments = map(str, command)
    if [program, *arguments[:1]] == ["bash", "-c"] and re.fullmatch(_PLAIN_WORDS, arguments[1]):
        program, *arguments = arguments[1].removeprefix("exec ").split()
    found = Path(shutil.which(program, path=path) or program)
    if found.parent != Path(sys.executable).parent:
        return []
    if found.name == "celery":
        return [str(found), *arguments]
    return arguments if found.name.startswith("python") else []


def _request(command, cwd, env):
    """Describe the process for a server, or return ``None`` if it must start from nothing."""
    if sys.platform != "linux" or os.environ.get("TEST_NO_FORKS"):
        return None
    arguments = _python_arguments(command, env.get("PATH"))
    if not arguments or any(name in each for name in _PATCHING for each in arguments):
        return None
    options = arguments[:2] if arguments[0] == "-W" else []
    arguments = arguments[len(options) :]
    cwd = Path(cwd).resolve()
    if not cwd.is_dir() or (arguments[0].startswith("-") and arguments[0] not in {"-c", "-m"}):
        return None
    first = {"-c": "", "-m": str(cwd)}.get(arguments[0], str((cwd / arguments[0]).parent))
    folders = [str(cwd / each) for each in env.get("PYTHONPATH", "").split(os.pathsep) if each]
    is_celery = arguments[:2] == ["-m", "celery"] or arguments[0].endswith("/celery")
    modules = (*_DJANGO, *_CELERY) if is_celery else _DJANGO
    early = {name: value for name, value in env.items() if name.startswith(_READ_EARLY)}
    early["PYTHONPATH"] = str(_STARTUP)
    return {
        "server": (tuple(options), modules, frozenset(early.items())),
        "arguments": arguments,
        "cwd": str(cwd),
        "env": dict(env),
        "path": [first, *folders],
    }


class _Server:
    def __init__(self, options, modules, early):
        left_out = (*_READ_EARLY, "DJANGO_")
        env = {name: value for name, value in os.environ.items() if not name.startswith(left_out)}
        self._socket, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._socket.settimeout(120)
        script = [_STARTUP / "fork_server.py", str(theirs.fileno()), *modules]
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, *options, *script],
                env=env | dict(early),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                pass_fds=[theirs.fileno()],
            )
        atexit.register(self._close)
        self._folders, self._variables = json.loads(self._answer())

    def suits(self, request):
        """Return whether the process would import the same files, and they would read the same variables."""
        is_shadowed = any(
            self._folders.get(each.name.removesuffix(".py"), folder) != folder
            for folder in (each or request["cwd"] for each in request["path"])
            for each in Path(folder).glob("*")
        )
        given = {name: request["env"].get(name) for name in self._variables}
        return given == self._variables and not is_shadowed

    def fork(self, request, streams):
        """Start the process, and return its id."""
        try:
            with _adopting_orphans():
                socket.send_fds(self._socket, [json.dumps(request).encode()], streams)
                return int(self._answer())
        except BaseException:
            _server.cache_clear()  # A late answer would be taken for that of the next request.
            raise

    def _answer(self):
        answer = self._socket.recv(2**20)
        assert answer, f"The fork server has ended: {self._process.stdout.read().decode()}"
        return answer

    def _close(self):
        self._socket.close()
        with self._process:
            self._process.kill()


_server = cache(_Server)


@contextmanager
def _adopting_orphans():
    prctl = ctypes.CDLL(None).prctl
    assert prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) == 0
    try:
        yield
    finally:
        prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
