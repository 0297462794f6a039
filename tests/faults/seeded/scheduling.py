"""Check that limited and ordered calls respect Celery's scheduling. Such calls are *tied* to each other.

1. No call waits while a worker of its queue is idle, unless its limit or its order holds it.
2. A worker holds no more messages than its prefetch settings allow.
3. A call goes ahead only of messages of its own queue whose priority is not higher.
4. A call waits for its queue once, and then only for its limit or its predecessor.

Each verdict comes from the order of the starts, or from what happens while a gate is closed. So it does not
depend on the speed of the machine.
"""

from contextlib import contextmanager
from dataclasses import replace

from tests.faults.seeded.backlog import Backlog
from tests.faults.seeded.options import POOL_SIZES
from tests.faults.seeded.scene import Call, Scene, Standstill

#: Celery's default for ``worker_prefetch_multiplier``.
_MULTIPLIER = 4
#: How many tasks a process runs before it is replaced, except in the worker ``busy``.
_TASKS_PER_PROCESS = 25
#: The length of the queue in the scene ``direct-backlog``. It takes at least four seconds.
_DIRECT_BACKLOG = 80


def _calls(name, count, **fields):
    return [Call(f"{name}-{number}", **fields) for number in range(count)]


def _started_after_delivery(order, queue):
    """Return the calls for which RabbitMQ has delivered a message of the queue since the previous start."""
    found = []
    is_delivered = False
    for what, name in order:
        if (what, name) == ("delivered", queue):
            is_delivered = True
        elif what == "started" and is_delivered:
            found.append(name)
            is_delivered = False
    return found


class Scheduling:
    """Runs the scenes one after the other. At most two workers run at a time."""

    def __init__(self, deployment, patience):
        self._deployment, self._patience = deployment, patience
        self._options = deployment.options
        self._slots = POOL_SIZES[self._options.pool]
        self._low, self._high = (9, 0) if self._options.redis else (1, 2)
        if not self._options.priorities:
            self._low = None
        self._finished = []

    def run(self):
        """Return the titles of the scenes that have run to their end, and the figures of the backlog."""
        figures = {"scenes": self._finished}
        try:
            self._check_idle_worker()
            self._deployment.close("busy")
            for has_backlog in (False, True):
                if self._options.priorities:
                    self._check_overtaking("priority", has_backlog, priority=self._high)
                self._check_overtaking("queue", has_backlog, priority=self._low, queue="mail")
            with self._scene("second-worker") as scene:
                self._start_replaced(scene, "second")
            if not self._options.prefetches:
                self._check_prefetch("prefetch-first", predecessors=0, backlog=0)
                self._check_prefetch("prefetch-successor", predecessors=3, backlog=4)
                self._check_direct_backlog()
        except Standstill as error:
            self._deployment.report("standstill", error)
            return figures
        if self._options.backlog:
            figures |= Backlog(self._deployment, self._patience).run_series()
        return figures

    def _check_idle_worker(self):
        """Rule 1: long calls hold all slots of one worker, and tied calls must run in the other one."""
        with self._scene("idle") as scene:
            self._start(scene, "busy", tasks_per_process=1)
            self._occupy_busy_worker(scene)
            self._start_replaced(scene, "first")
            series = self._series(8)
            separate = [
                replace(each, order_key=each.name) for each in _calls("ordered", 30, task="order")
            ]
            for calls in (series, separate):
                scene.send(calls)
                scene.expect_to_end(calls, "scheduling_idle_worker")

    def _occupy_busy_worker(self, scene):
        """Fill the slots, and replace a process or the connection meanwhile. Celery then miscounts them."""
        *early, last = _calls("long", self._slots, is_long=True)
        self._hold(scene, early)
        if self._options.replaced == "process":
            scene.send([Call("quick")])
            scene.wait("a process is replaced", lambda: scene.count("forked", "busy") > self._slots)
        self._hold(scene, [last])
        if self._options.replaced == "connection":
            self._reconnect(scene, "busy")
        if self._options.prefetches and not self._options.has_room:
            slots = self._slots
            if self._options.replaced == "connection" and self._options.reduces_prefetch:
                slots = 1  # Celery's minimum, because all slots are busy.
            waiting = _calls("prefetched", _MULTIPLIER * slots)
            scene.send(waiting)
            scene.wait_until_all("received", waiting)

    def _check_prefetch(self, title, predecessors, backlog):
        """Rule 2: a tied call takes the last slot of a worker, and all other calls must go to the other worker."""
        with self._scene(title) as scene:
            holders = _calls("long", self._options.slots - 1, is_long=True)
            self._hold(scene, holders)
            standing = _calls("standing", backlog, is_standing=True)
            *quick, last = self._series(predecessors + 1, title)
            tied = replace(last, is_long=True)
            scene.send([*standing, *quick, tied])
            scene.wait_until_all("started", [tied])
            scene.open(standing)
            scene.open(each for each in holders if scene.worker_of(each) != scene.worker_of(tied))
            ordinary = [*_calls("durable", 4), *_calls("direct", 4, task="direct")]
            scene.send(ordinary)
            scene.expect_to_end([*standing, *ordinary], "scheduling_prefetch")

    def _check_direct_backlog(self):
        """Rules 2 and 4: a tied call needs a slot that serves tasks which are not durable."""
        with self._scene("direct-backlog") as scene:
            holders = _calls("long", self._options.slots - 1, is_long=True)
            self._hold(scene, holders)
            standing = _calls("standing", _DIRECT_BACKLOG, task="direct", is_standing=True)
            # After the quick call, the rate makes the series give up its slot.
            opener, quick, tied = _calls("tied", 3, task="slow_rate", order_key="series")
            opener = replace(opener, is_long=True)
            tied = replace(tied, is_long=True)
            scene.send([opener, quick, tied])
            scene.wait_until_all("started", [opener])
            scene.send(standing)
            scene.open([opener])
            scene.wait_until_all("started", [tied])
            starts = [each.call for each in scene.steps() if each.what == "started"]
            between = starts.index(tied.name) - starts.index(opener.name)
            if between >= _DIRECT_BACKLOG:
                scene.report("progress_queued_again", f"{between} calls have started in between")
            scene.open(standing)
            scene.open(each for each in holders if scene.worker_of(each) != scene.worker_of(tied))
            scene.expect_to_end(standing, "scheduling_prefetch")

    def _check_overtaking(self, what, has_backlog, **route):
        """Rule 3: a message arrives while a tied call holds the only slot, and later ones must not pass it."""
        title = f"{what}-backlog" if has_backlog else what
        with self._scene(title) as scene:
            holders = _calls("long", self._slots - 1, is_long=True)
            self._hold(scene, holders)
            # With these few calls, a worker that prefetches still has room for the urgent one.
            standing = _calls("standing", 3 * has_backlog, is_standing=True, priority=self._low)
            series = self._series(6, title, priority=self._low)
            series[2] = held = replace(series[2], is_long=True)
            scene.send([*standing, *series])
            scene.wait_until_all("started", [held])
            urgent = Call("urgent", **route)
            scene.send([urgent])
            if self._options.prefetches:
                scene.wait_until_all("received", [urgent])
            earlier = len(scene.steps())
            scene.open([held])
            scene.wait_until_all("started", [urgent])
            if passed := self._overtakers(scene.steps(), earlier, series, urgent):
                scene.report(f"scheduling_{what}", f"{passed} started before the waiting call")

    def _overtakers(self, steps, earlier, series, urgent):
        """Return the tied calls that have started after the ``earlier`` steps, but before the urgent call."""
        order = [(each.what, each.call) for each in steps]
        between = order[earlier : order.index(("started", urgent.name))]
        passed = [each.name for each in series if ("started", each.name) in between]
        if self._options.prefetches:
            # As in Celery, a message keeps its place behind those that were prefetched before it.
            before = order[: order.index(("received", urgent.name))]
            return [name for name in passed if ("received", name) not in before]
        if not self._options.redis and urgent.queue != series[0].queue:
            # RabbitMQ chooses at random which queue gets a free slot. Following it is not overtaking.
            chosen = _started_after_delivery(between, series[0].queue)
            return [name for name in passed if name not in chosen]
        return passed

    def _series(self, count, order_key="series", **fields):
        """Return calls that are tied to each other in the way that the seed has chosen."""
        if self._options.tie == "order":
            fields["order_key"] = order_key
        return _calls("tied", count, task=self._options.tie, **fields)

    def _hold(self, scene, calls):
        scene.send(calls)
        scene.wait_until_all("started", calls)

    def _start(self, scene, worker, tasks_per_process):
        self._deployment.start_worker(worker, tasks_per_process)
        scene.wait(f"the worker {worker} has started", lambda: scene.count("connected", worker))

    def _start_replaced(self, scene, worker):
        """Start a worker that replaces its processes from time to time, or has replaced its connection."""
        self._start(scene, worker, _TASKS_PER_PROCESS)
        if self._options.replaced == "connection":
            self._reconnect(scene, worker)

    def _reconnect(self, scene, worker):
        def has_noticed():
            if scene.count("disconnected", worker):
                return True
            self._deployment.disconnect(worker)  # A new worker may still be opening connections.
            return False

        scene.wait(f"the worker {worker} has lost its connection", has_noticed)
        scene.wait(f"the worker {worker} is back", lambda: scene.count("connected", worker) > 1)

    @contextmanager
    def _scene(self, title):
        scene = Scene(self._deployment, self._patience, title)
        try:
            yield scene
        finally:
            scene.open(scene.calls)
        scene.wait_until_all("ended", scene.calls)
        self._finished.append(title)
