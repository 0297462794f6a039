"""The server behind ``tests.support.forks``: ``python fork_server.py SOCKET MODULE …``.

It imports the modules once. For each request, it forks a process that becomes ``python ARGUMENTS``.
"""

import atexit
import gc
import json
import os
import runpy
import signal
import socket
import sys
import time
import types
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path


def load(modules):
    """Import the modules. Return the folder of each package, and the variables that were read."""
    import_module("wsgiref.handlers")  # It copies every variable, but does not depend on any.
    variables, plain = set(), type(os.environ)

    class Watched(plain):
        def __getitem__(self, name):
            variables.add(name)
            return super().__getitem__(name)

    os.environ.__class__ = Watched
    for name in modules:
        if (package := name.partition(".")[0]) in sys.modules or find_spec(package):
            import_module(name)
    os.environ.__class__ = plain
    gc.freeze()  # A collection would make each process copy all of the memory that it shares.
    folders = {
        name: str(Path(place).parent)
        for name, module in sys.modules.items()
        if "." not in name
        for place in getattr(module, "__path__", [getattr(module, "__file__", None) or ""])
    }
    return folders, {name: os.environ.get(name) for name in variables}


def serve(test):
    """Fork until the test process closes the socket. Only the new processes return, with their request."""
    while True:
        request, streams, _, _ = socket.recv_fds(test, 2**20, 3)
        if not request:
            sys.exit()
        if between := os.fork():
            for each in streams:
                os.close(each)
            os.waitpid(between, 0)
            continue
        between = os.getpid()
        if os.fork():
            os._exit(0)
        while os.getppid() == between:  # The test process adopts this orphan.
            time.sleep(0.0005)
        return json.loads(request), streams


def take_over(request, streams):
    """Give this process the streams, environment and paths with which Python would have started."""
    for number, each in enumerate(streams):
        os.dup2(each, number)
        os.close(each)
    if request["new_session"]:
        os.setsid()
    elif request["process_group"] >= 0:
        os.setpgid(0, request["process_group"])
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["env"])
    signal.signal(signal.SIGINT, signal.default_int_handler)
    sys.path[:0] = request["path"]
    sys.path_importer_cache.clear()


def run(first, *rest):
    """Run ``-m MODULE``, ``-c CODE`` or a script."""
    sys.orig_argv = [sys.executable, first, *rest]
    sys.modules["__main__"] = main = types.ModuleType("__main__")
    if first == "-m":
        sys.argv = list(rest)
        # Python calls this function too. run_module() would restore sys.argv before an excepthook runs.
        runpy._run_module_as_main(rest[0])
    elif first == "-c":
        sys.argv = [first, *rest[1:]]
        exec(compile(rest[0], "<string>", "exec"), vars(main))
    else:
        sys.argv, main.__file__ = [first, *rest], str(Path(first).absolute())
        exec(compile(Path(first).read_bytes(), main.__file__, "exec"), vars(main))


def end():
    """After a success, exit without freeing each object, which would copy all of the memory that is shared."""
    if has_succeeded:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(0)


if __name__ == "__main__":
    del sys.path[:2]  # This folder is there twice: for the script, and for sitecustomize.
    has_succeeded = False
    atexit.register(end)  # It runs after every function that is registered later.
    with socket.socket(fileno=int(sys.argv[1])) as test:
        test.send(json.dumps(load(sys.argv[2:])).encode())
        request, streams = serve(test)
        take_over(request, streams)
        test.send(str(os.getpid()).encode())
    try:
        run(*request["arguments"])
    except SystemExit as error:
        if error.code not in (None, 0):
            raise
    has_succeeded = True
