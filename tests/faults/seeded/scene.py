"""Make the calls of one scene, open their gates, and read what the workers did with them.

A *long* call runs until the runner opens its *gate*, which is a file. The workers write each step of a call
to the file ``steps``. See ``shop/gated_tasks.py`` for their side.
"""

import json
import time
from dataclasses import asdict, dataclass, replace
from typing import NamedTuple


@dataclass(frozen=True)
class Call:
    name: str
    task: str = "durable"
    """A key of ``TASKS`` in ``shop/gated_tasks.py``."""
    is_long: bool = False
    is_standing: bool = False
    """Whether the call makes itself again until its gate is open, so that its queue keeps its length."""
    order_key: str = ""
    queue: str = "celery"
    priority: int | None = None


class Step(NamedTuple):
    what: str
    """For a call, ``received``, ``started`` or ``ended``. Otherwise, ``connected``, ``disconnected`` or ``forked``."""
    call: str
    """The call's name. For the step ``delivered``, it is the queue from which the broker has sent a message."""
    worker: str


class Standstill(Exception):
    """A scene could not be set up or ended in time, so that the later scenes cannot run."""


class Scene:
    """Knows its calls by their short names. In files and logs, the scene's title comes first."""

    def __init__(self, deployment, patience, title):
        self._deployment, self._patience, self._title = deployment, patience, title
        self._earlier_steps = len(self._all_steps())
        self.calls = []
        deployment.note(f"The scene {title} begins.")

    def send(self, calls):
        """Make the calls in one transaction, and return when the broker has their messages."""
        self.calls += calls
        named = [asdict(replace(each, name=self._full_name(each))) for each in calls]
        draft = self._deployment.folder / "request.draft"
        draft.write_text(json.dumps(named))
        request = draft.rename(draft.with_suffix(".json"))
        self.wait("the calls are made", lambda: not request.exists())

    def open(self, calls):
        """Open the gates of the calls."""
        for call in calls:
            if call.is_long or call.is_standing:
                self._deployment.note(f"The gate of {self._full_name(call)} opens.")
                (self._deployment.folder / f"open-{self._full_name(call)}").touch()

    def steps(self):
        """Return the steps since the scene has begun, in their order."""
        prefix = f"{self._title}."
        own = self._all_steps()[self._earlier_steps :]
        return [each._replace(call=each.call.removeprefix(prefix)) for each in own]

    def count(self, what, worker):
        """Return how many such steps the worker has taken, in all scenes."""
        return sum(each.what == what and each.worker == worker for each in self._all_steps())

    def worker_of(self, call):
        """Return the name of the worker that has started the call."""
        return next(each.worker for each in self.steps() if each[:2] == ("started", call.name))

    def wait(self, what, has_happened):
        """Wait for something that the scene needs, or raise ``Standstill``."""
        if not self._happens(has_happened):
            raise Standstill(f"{self._title}: waited in vain until {what}")

    def wait_until_all(self, what, calls):
        """Wait until each of the calls has taken this step, or raise ``Standstill``."""
        if not self._happens(lambda: not self._lacking(what, calls)):
            raise Standstill(f"{self._title}: {self._lacking(what, calls)} have not {what}")

    def expect_to_end(self, calls, code):
        """Report a violation unless the calls end while the other gates stay closed."""
        if not self._happens(lambda: not self._lacking("ended", calls)):
            left = self._lacking("ended", calls)
            self.report(code, f"{len(left)} of {len(calls)} calls have waited, such as {left[0]}")

    def report(self, code, text):
        self._deployment.report(code, f"{self._title}: {text}")

    def _full_name(self, call):
        return f"{self._title}.{call.name}"

    def _lacking(self, what, calls):
        found = {each.call for each in self.steps() if each.what == what}
        return [each.name for each in calls if each.name not in found]

    def _all_steps(self):
        path = self._deployment.folder / "steps"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [Step(*each.split()[:3]) for each in lines]

    def _happens(self, has_happened):
        deadline = time.monotonic() + self._patience
        while not has_happened():
            if time.monotonic() > deadline:
                return False
            time.sleep(0.05)
        return True
