"""The options of one task, from its decorator and from the settings.

Workers read the options for attempts from their own code and settings, so a change also applies to
waiting tasks. The lock and the deadline are read when a task is enqueued.

Options come from a decorator, because arguments of ``@task`` would fail with Django's immediate
backend and with older backports. A deadline is in the payload, so every transport carries it. A
periodic search for expired tasks would need an index, and would not reach a broker's queues.
"""

from __future__ import annotations

import difflib
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import field, fields, make_dataclass
from datetime import UTC, datetime, timedelta
from functools import cache
from importlib import import_module
from typing import Any, Final

from django.core.signals import setting_changed
from django.dispatch import receiver
from django.utils.module_loading import import_string

from django_outbox.conf import task_backends
from django_outbox.consumers.options import AttemptOptions, Exceptions, Reaction
from django_outbox.consumers.retry_schedules import Schedule
from django_outbox.django_tasks.compat import is_task
from django_outbox.django_tasks.conf import OPTIONS_BY_TASK
from django_outbox.django_tasks.locks import Lock, check_lock
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.messages import Message

_ATTRIBUTE: Final = "django_outbox_options"
_START_NAMES: Final = ("lock", "expires")
_NAMES: Final = (
    "max_attempts",
    "retry",
    "timeout",
    "retry_on",
    "fail_on",
    "outage_on",
    "on_give_up",
    "max_concurrency",
    "max_rate",
    *_START_NAMES,
)
_START_ATTRIBUTE: Final = "django_outbox_start_options"
_NONE: Final = AttemptOptions()
#: The time limits of the tasks that have been imported.
_timeouts: set[timedelta] = set()
#: The imported task functions whose decorator has ``on_give_up`` or a limit.
_needing_deliveries: set[str] = set()
_EXAMPLE: Final = 'For example: {"shop.tasks.charge": {"max_attempts": 3, "timeout": 30}}.'


def task_options[T](
    *,
    max_attempts: int | None = None,
    retry: Schedule | None = None,
    timeout: float | timedelta | None = None,
    retry_on: Exceptions | None = None,
    fail_on: Exceptions | None = None,
    outage_on: Exceptions | None = None,
    on_give_up: Reaction | str | None = None,
    max_concurrency: int | None = None,
    max_rate: str | float | None = None,
    lock: Lock | None = None,
    expires: float | timedelta | None = None,
) -> Callable[[T], T]:
    """Give a Django task its own attempts, retry delays, time limit, lock or deadline.

    Put this decorator below ``@task``. The options that ``@consumer`` has too mean the same. Backends
    other than ``OutboxBackend`` ignore them.

    :param max_attempts: How many times the task is tried before it fails, from 1 to 32,000. The
        default is one more than the number of delays in ``retry``, or else the number in the settings.
    :param retry: The delays between the attempts, as a list of seconds or ``timedelta`` objects of
        up to 30 days each. If ``max_attempts`` allows more retries, the last delay repeats.
    :param timeout: The time limit for one attempt, in seconds or as a ``timedelta``. The default is
        ``OUTBOX["CONSUMERS"]["TIMEOUT"]``.
    :param retry_on: An exception class or a list of them. If it is set, any other exception makes
        the task fail at once. Outages, crashes and time limits are still retried.
    :param fail_on: The exceptions that make the task fail at once. If both options name a base class
        of an exception, the nearer one decides.
    :param outage_on: The exceptions which mean that the service that the task calls is down. Only this
        task waits for the service.
    :param on_give_up: A function that is called with the ``TaskResult`` and the ``Cause`` each time the
        task becomes a dead letter. It needs the database transport.
    :param max_concurrency: How many calls may run at once, in all workers together. It needs the
        database transport.
    :param max_rate: How often a call may start, in all workers together: ``"5/s"``, ``"100/m"`` or
        ``"1000/h"``. The starts are evenly spaced, and include retries. It needs the database transport.
    :param lock: A name. Tasks whose locks have the same name run one at a time, even if they are
        different functions. The name can contain parameters of the task, as in
        ``"account:{account_id}"``. You can also pass a function that takes the task's arguments, and
        returns a name, or None for no lock. That function gets only the arguments of ``enqueue()``, so
        repeat any default that it needs. A lock needs the database transport. A task with ``run_after``
        joins the line for its lock when it is due. A requeued task goes first after the current holder.
        A task's ``on_commit`` callbacks run without the lock.
    :param expires: How long the task may wait once it is due, in seconds or as a ``timedelta``. If it
        has not started by then, it is not run. Use ``with_expiry()`` for a single call.
    :returns: A decorator that returns the same function.
    :raises ImproperlyConfiguredOutbox: An option is invalid.
    """
    try:
        options = AttemptOptions.read(
            max_attempts,
            retry,
            timeout,
            retry_on,
            fail_on,
            outage_on,
            on_give_up,
            max_concurrency,
            max_rate,
        )
        start = _read_start({"lock": lock, "expires": expires})
    except ValueError as error:
        raise ImproperlyConfiguredOutbox(f"@task_options: {error}") from None

    if options.timeout:
        _timeouts.add(options.timeout)

    def decorate(function: T) -> T:
        marks = marks_of(function)
        marks[_ATTRIBUTE] = options.over(marks.get(_ATTRIBUTE, _NONE))
        marks[_START_ATTRIBUTE] = marks.get(_START_ATTRIBUTE, {}) | start
        if problem := _lock_problem(lock, function):
            raise ImproperlyConfiguredOutbox(f"@task_options: {problem}")
        if options.on_give_up or options.limits:
            plain: Any = getattr(function, "func", function)
            _needing_deliveries.add(f"{plain.__module__}.{plain.__qualname__}")
        return function

    return decorate


def with_expiry[T](task: T, expires: float | timedelta | datetime) -> T:
    """Return a copy of a Django task that is not run unless it starts by a deadline.

    Use the copy like the result of ``task.using(…)``. Its deadline replaces the task's option
    ``expires``. Backends other than ``OutboxBackend`` ignore it.

    You can also pass the copy to ``enqueue_with_key()`` or ``schedule()``. A task that has expired
    is not a dead letter, so enqueue it again to run it after all.

    :param task: The task.
    :param expires: An aware datetime, or how long the task may wait once it is due, in seconds or
        as a ``timedelta``.
    :returns: The copy.
    :raises TypeError: ``task`` is not a task.
    :raises ValueError: ``expires`` is invalid.
    """
    if not is_task(task):
        raise TypeError(f"with_expiry() takes a task, not {type(task).__name__}.")
    if not isinstance(expires, datetime):
        expires = _lifetime(expires)
    elif expires.utcoffset() is None:
        raise ValueError("expires is a datetime without a time zone. Pass an aware datetime.")
    else:
        expires = expires.astimezone(UTC)
    values = {each.name: getattr(task, each.name) for each in fields(task) if each.init}
    task_class: Any = type(task)
    copy: T = _expiring(task_class)(**values | {"outbox_expires": expires})
    return copy


@cache
def _expiring(task_class: Any) -> Any:
    """Return a subclass with a field for the deadline, which ``using()`` therefore preserves."""
    if hasattr(task_class, "outbox_expires"):
        return task_class
    added = [("outbox_expires", Any, field(default=None, kw_only=True))]
    is_frozen = task_class.__dataclass_params__.frozen
    return make_dataclass(task_class.__name__, added, bases=(task_class,), frozen=is_frozen)


def start_options(task: Any, backend: str) -> dict[str, Any]:
    """Return the ``lock`` and ``expires`` of a task that is being enqueued, if it has them."""
    _, configured = _configured().get((backend, task.module_path), (None, {}))
    options: dict[str, Any] = marks_of(task).get(_START_ATTRIBUTE, {}) | configured
    if expires := getattr(task, "outbox_expires", None):
        options["expires"] = expires
    return options


def _read_start(written: Mapping[str, Any]) -> dict[str, Any]:
    options = {name: written[name] for name in _START_NAMES if written.get(name) is not None}
    check_lock(options.get("lock"))
    if "expires" in options:
        options["expires"] = _lifetime(options["expires"])
    return options


def _lifetime(value: object) -> timedelta:
    seconds = value.total_seconds() if isinstance(value, timedelta) else value
    if (
        isinstance(seconds, bool)
        or not isinstance(seconds, int | float)
        or not 1e-6 <= seconds < 1e9
    ):
        raise ValueError(
            f"expires must be a number of seconds above 0 or a timedelta, but it is {value!r}. For"
            " a fixed time, pass a datetime to with_expiry()."
        )
    return timedelta(seconds=seconds)


def _lock_problem(lock: object, task: Any) -> str:
    try:
        check_lock(lock, task.func if is_task(task) else task)
    except ValueError as error:
        return str(error)
    return ""


def marks_of(function: object) -> dict[str, Any]:
    """Return the attributes of a task's function, whether a decorator is above or below ``@task``."""
    return vars(function.func if is_task(function) else function)


def options_for(task: object, path: str, backend: str) -> AttemptOptions:
    """Return the options of the task with this import path. The settings override its decorator."""
    return _overridden(marks_of(task).get(_ATTRIBUTE, _NONE), path, backend)


def options_of_message(message: Message) -> AttemptOptions:
    """Return the options of the task that the message names. This never raises an exception.

    No module is imported, because that could crash the process outside of a counted attempt. Until
    the module is imported, the attempts and the limits are those that ``enqueue()`` has stored. A new
    process needs them for its first claim, and to decide about a task that has crashed the previous one.
    """
    try:
        payload = message.payload
        path = payload["task"]
        backend = payload["backend"]
        module, _, name = path.rpartition(".")
        if is_task(task := getattr(sys.modules.get(module), name, None)):
            return options_for(task, path, backend)
        stored = {it: payload.get(it) for it in ("max_attempts", "max_concurrency", "max_rate")}
        return _overridden(AttemptOptions.read(**stored), path, backend)
    except Exception:  # The message is malformed, which its attempt reports.
        return _NONE


def options_loader(message: Message) -> Callable[[], object] | None:
    """Return a function that imports the module of the message's task, or None if it is imported."""

    def load() -> None:
        with suppress(Exception, SystemExit):  # The task's attempt reports it.
            import_module(module)

    try:
        module = message.payload["task"].rpartition(".")[0]
    except Exception:  # The message is malformed, which its attempt reports.
        return None
    return None if module in sys.modules else load


def longest_timeout() -> float:
    """Return the longest time limit that the settings or an imported module give a task, or 0."""
    timeouts = {*_timeouts, *(options.timeout for options, _ in _configured().values())}
    return max((each.total_seconds() for each in timeouts if each), default=0.0)


def tasks_with(option: Callable[[AttemptOptions], object]) -> Iterator[Any]:
    """Yield the imported tasks that have an option which needs the database transport."""
    configured = {path for (_, path), (options, _) in _configured().items() if option(options)}
    for path in sorted(_needing_deliveries | configured):
        module, _, name = path.rpartition(".")
        task = getattr(sys.modules.get(module), name, None)
        if is_task(task) and (path in configured or option(marks_of(task).get(_ATTRIBUTE, _NONE))):
            yield task


def _overridden(declared: AttemptOptions, path: str, backend: str) -> AttemptOptions:
    configured, _ = _configured().get((backend, path), (None, None))
    return configured.over(declared) if configured else declared


@cache
def _configured() -> dict[tuple[str, str], tuple[AttemptOptions, dict[str, Any]]]:
    """Return the valid options in the settings, by backend alias and import path."""
    found = {}
    for alias, path, written in _entries():
        try:
            found[alias, path] = _read(written)
        except ValueError:  # A system check reports it.
            continue
    return found


@receiver(setting_changed)
def _forget(*, setting: str, **kwargs: Any) -> None:
    if setting == "TASKS":
        _configured.cache_clear()


def setting_problems() -> Iterator[tuple[str, str]]:
    """Yield a (problem, hint) pair for each invalid entry of ``TASK_OPTIONS``. This imports the tasks."""
    for alias, path, written in _entries():
        where = f"TASKS[{alias!r}]['OPTIONS'][{OPTIONS_BY_TASK!r}][{path!r}]"
        lock = None
        try:
            lock = _read(written)[1].get("lock")
        except ValueError as error:
            yield f"{where}: {error}", _EXAMPLE
        try:
            task = import_string(str(path))
        except (ImportError, ValueError) as error:
            yield f"{where} names no task: {error}", "Use the import path of the task's function."
            continue
        if not is_task(task):
            yield f"{where} is not a task.", "Name a function that is decorated with @task."
        elif task.module_path != path:
            yield f"{where} is not where the task is defined.", f"Use {task.module_path!r}."
        elif problem := _lock_problem(lock, task):
            yield f"{where}: {problem}", 'For example: {"lock": "account:{account_id}"}.'


def _entries() -> Iterator[tuple[str, str, object]]:
    for alias, options in task_backends().items():
        by_task = options.get(OPTIONS_BY_TASK) if isinstance(options, Mapping) else None
        if isinstance(by_task, Mapping):
            yield from ((alias, path, written) for path, written in by_task.items())


def _read(written: object) -> tuple[AttemptOptions, dict[str, Any]]:
    if not isinstance(written, Mapping):
        raise ValueError(f"the options must be a dict, but their type is {type(written).__name__}.")
    for name in written:
        if name not in _NAMES:
            known = difflib.get_close_matches(str(name).lower(), _NAMES, n=1) or _NAMES
            raise ValueError(f"{name!r} is not an option. Use {' or '.join(map(repr, known))}.")
    attempts = {name: value for name, value in written.items() if name not in _START_NAMES}
    return AttemptOptions.read(**attempts), _read_start(written)
