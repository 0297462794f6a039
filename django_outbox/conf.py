"""Parse and validate ``settings.OUTBOX`` into an immutable, typed object.

The setting is read on first use and again after Django's ``setting_changed`` signal, never at
import time. All problems are reported together, and a misspelt key gets a suggestion. Error
messages never include a value that could be a secret.
"""

from __future__ import annotations

import difflib
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import MISSING, dataclass, field, replace
from datetime import timedelta
from functools import lru_cache, partial
from typing import Any, Literal

from django.conf import settings as django_settings
from django.core.signals import setting_changed
from django.utils.module_loading import import_string

from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.messages.policies import (
    ArchiveConfig,
    CelerySettings,
    ConsumerSettings,
    MailSettings,
    PublisherConfig,
    Retention,
    RetryPolicy,
)
from django_outbox.messages.queue_routes import ordered_in, queues_by_pattern, with_queues
from django_outbox.messages.routing import (
    CELERY_TASKS,
    DJANGO_TASKS,
    DURABLE_TASKS,
    Kind,
    OnDead,
    Ordering,
    Route,
    Routes,
    form_problem,
    overlap,
    pattern_regex,
)

LOCAL_PUBLISHER = "django_outbox.publishers.local.LocalPublisher"
DATABASE_PUBLISHER = "django_outbox.publishers.database.DatabasePublisher"
CELERY_PUBLISHER = "django_outbox.publishers.celery.CeleryPublisher"
QUEUE_PUBLISHER = "django_outbox.brokers.celery.events.queue_publisher.QueuePublisher"

type Problem = tuple[str, str]
"""A description of an invalid setting, and a hint on how to fix it."""


@dataclass(frozen=True)
class OutboxSettings:
    """``settings.OUTBOX`` with every default filled in. See docs/reference/settings.md."""

    database: str | None = None
    databases: tuple[str, ...] = ()
    source: str = ""
    publishers: Mapping[str, PublisherConfig] = field(
        default_factory=lambda: {"default": PublisherConfig(DATABASE_PUBLISHER)}
    )
    relay_handles_deliveries: bool = False
    """Whether relays run the consumers too, because the settings name no publisher or Celery app for them."""
    routes: Routes = field(default_factory=lambda: Routes((Route("#"),)))
    require_event_types: bool = False
    seal_responses: bool | None = None
    seal_outcomes: bool | None = None
    erasure_topic: str = ""
    max_message_bytes: int = 1024 * 1024
    max_call_bytes: int = 8 * 1024 * 1024
    """The limit for a durable call. Encoded and encrypted, it fits MariaDB's default packet of 16 MiB."""
    batch_size: int = 500
    batch_bytes: int = 4 * 1024 * 1024
    lease: timedelta = timedelta(seconds=60)
    confirm_timeout: timedelta = timedelta(seconds=20)
    poll_interval: tuple[timedelta, timedelta] = (timedelta(seconds=0.2), timedelta(seconds=1))
    wakeup: Literal["auto", "notify", "poll"] = "auto"
    publish_on_commit: bool = False
    autodiscover_exclude: tuple[str, ...] = ()
    show_error_details: bool | None = None
    """Whether logs and stored errors include exception messages. If None, ``DEBUG`` decides."""
    retry: RetryPolicy = field(default_factory=RetryPolicy)
    unroutable_timeout: timedelta = timedelta(days=1)
    breaker_cap: timedelta = timedelta(seconds=30)
    shutdown_timeout: timedelta = timedelta(seconds=20)
    alert_age: timedelta = timedelta(minutes=5)
    alert_lag: timedelta = timedelta(seconds=30)
    retention: Retention = field(default_factory=Retention)
    archive: ArchiveConfig | None = None
    consumers: ConsumerSettings = field(default_factory=ConsumerSettings)
    celery: CelerySettings = field(default_factory=CelerySettings)
    mail: MailSettings = field(default_factory=MailSettings)
    topology: Any = field(default_factory=dict)
    """The unparsed value of ``OUTBOX["TOPOLOGY"]``. brokers/rabbitmq/topology.py parses it."""
    begin_anew_topic: str = ""
    celery_app: object = None
    """The project's Celery app or its path. Without ``APP``, it is the one that Django's start-up has loaded."""

    @property
    def relayed_kinds(self) -> tuple[str, ...]:
        """The kinds of rows that get published. Celery's workers take durable calls without ``DURABLE``."""
        kinds = with_call_route(self).routes.kinds
        return tuple(sorted({*kinds, Kind.DURABLE_TASK.value})) if self.celery.app else kinds

    @property
    def outage(self) -> RetryPolicy:
        """The policy for the delays between a worker's tries while the broker or the database is down."""
        return RetryPolicy(base=timedelta(seconds=1), cap=self.breaker_cap)


def outbox_settings() -> OutboxSettings:
    """Return the current outbox settings.

    :raises ImproperlyConfiguredOutbox: If the settings are invalid. It names every invalid key.
    """
    parsed, problems = _read()
    if problems:
        raise settings_error(problems)
    return parsed


def settings_error(problems: Iterable[Problem]) -> ImproperlyConfiguredOutbox:
    """Return an exception whose message has one line for each problem and its hint."""
    return ImproperlyConfiguredOutbox("\n".join(" ".join(each).strip() for each in problems))


def valid[T](parsed: T | None, problems: Sequence[Problem]) -> T:
    """Return a parser's result, or raise ``ImproperlyConfiguredOutbox`` with all its problems."""
    if parsed is None or problems:
        raise settings_error(problems)
    return parsed


def settings_problems() -> list[Problem]:
    """Return a (problem, hint) pair for each error in ``settings.OUTBOX``, for system checks."""
    return list(_read()[1])


@lru_cache(maxsize=1)
def _read() -> tuple[OutboxSettings, tuple[Problem, ...]]:
    raw = getattr(django_settings, "OUTBOX", {})
    if not isinstance(raw, Mapping):
        problem = f"OUTBOX must be a dict, not {type(raw).__name__}."
        return OutboxSettings(), ((problem, 'Write OUTBOX = {"PUBLISHERS": {…}} in the settings.'),)
    reader = SettingsReader(raw, "OUTBOX")
    parsed = _parsed(reader)
    return parsed, tuple(reader.problems)


#: The route of the calls that are stored for Celery's broker.
CALL_ROUTE = Route(f"{CELERY_TASKS}.#", CELERY_TASKS, kind=Kind.CELERY_TASK)
#: The routes and publishers for rows that are not events, such as Celery task messages. These
#: routes take precedence over the routes in the settings.
_added: dict[Route, PublisherConfig] = {}


def add_route(route: Route, publisher: PublisherConfig) -> None:
    """Add a route and its publisher to those in ``settings.OUTBOX``, for this process only.

    This lets relays publish rows that are not events, such as Celery task messages. The route takes
    precedence over the routes in the settings. You can call this function before Django's settings
    are configured.
    """
    _added[route] = publisher
    _read.cache_clear()


_loaded_app: object = None


def note_celery_app(app: object) -> None:
    """Let relays send the calls that handlers store through this app, unless ``APP`` names one."""
    global _loaded_app
    _loaded_app = app
    _read.cache_clear()


type AddedRoutes = Callable[[], Mapping[Route, PublisherConfig]]
#: Functions that compute further routes from Django settings other than ``OUTBOX``, such as the
#: routes for e-mail. Each function maps to the names of the settings that it reads.
_derived: dict[AddedRoutes, tuple[str, ...]] = {}


def derive_routes(derive: AddedRoutes, *setting_names: str) -> None:
    """Register a function that computes additional routes from other Django settings.

    ``derive`` is called when the outbox settings are read, and again after one of the settings in
    ``setting_names`` has changed.
    """
    _derived[derive] = setting_names
    _read.cache_clear()


def _reset(*, setting: str, **kwargs: Any) -> None:
    if setting == "OUTBOX" or any(setting in names for names in _derived.values()):
        _read.cache_clear()


setting_changed.connect(_reset, dispatch_uid="django_outbox.conf")


#: The path of the backend that sends Django's built-in tasks through the outbox.
TASK_BACKEND = "django_outbox.django_tasks.OutboxBackend"


#: The modules that are imported from every installed app at start-up.
#: The last one has a prefix, because discovering "schedules" would import unrelated modules.
DISCOVERED = ("events", "consumers", "outbox_schedules")


def excluded_modules() -> tuple[str, ...]:
    """Return ``OUTBOX["AUTODISCOVER_EXCLUDE"]``, even if other settings are invalid.

    It is needed while Django starts, before the system checks can report invalid settings.
    """
    raw = getattr(django_settings, "OUTBOX", {})
    reader = SettingsReader(raw if isinstance(raw, Mapping) else {}, "OUTBOX")
    return reader.read("AUTODISCOVER_EXCLUDE", _discovered_modules, ())


def celery_app_path() -> str:
    """Return ``OUTBOX["CELERY"]["APP"]`` or an empty string, even if other settings are invalid."""
    try:
        path = getattr(django_settings, "OUTBOX", {}).get("CELERY", {}).get("APP")
    except AttributeError:  # One of them is not a mapping.
        return ""
    return path if isinstance(path, str) else ""


def has_durable_setting() -> bool:
    """Return whether ``OUTBOX["CELERY"]`` has both ``APP`` and ``DURABLE``, even if it is invalid."""
    return bool(celery_app_path()) and django_settings.OUTBOX["CELERY"].get("DURABLE") is not None


def has_receive_setting() -> bool:
    """Return whether ``OUTBOX["CELERY"]`` has both ``APP`` and ``RECEIVE_FROM``, even if it is invalid."""
    return bool(celery_app_path() and django_settings.OUTBOX["CELERY"].get("RECEIVE_FROM"))


def task_backends() -> dict[str, Mapping[str, Any]]:
    """Return the ``OPTIONS`` of each outbox backend in Django's ``TASKS`` setting, by alias.

    Subclasses of the outbox backend are included.
    """
    backends = getattr(django_settings, "TASKS", None)
    return {
        alias: params.get("OPTIONS", {})
        for alias, params in (backends.items() if isinstance(backends, Mapping) else ())
        if isinstance(params, Mapping) and _is_task_backend(params.get("BACKEND"))
    }


def _is_task_backend(path: object) -> bool:
    if path == TASK_BACKEND:
        return True
    if str(path).startswith("django.tasks.backends."):
        return False  # Django's default is one of these, and importing it would slow down start-up.
    try:
        bases = getattr(import_string(str(path)), "__mro__", ())
    except ImportError:  # Django reports a backend that cannot be imported.
        return False
    # Compared by name, because the class itself needs a tasks framework, which may be missing.
    return any(f"{base.__module__}.{base.__qualname__}" == TASK_BACKEND for base in bases)


class WrongValue(Exception):
    """Raised for an invalid setting value. It holds a description and a hint, never the value."""

    def __init__(self, what: str, hint: str = "") -> None:
        super().__init__(what)
        self.what, self.hint = what, hint


class SettingsReader:
    """A reader for one settings dict that collects all problems instead of raising the first.

    ``where`` names the dict in error messages, for example ``OUTBOX['MAIL']``.
    """

    def __init__(
        self, options: Mapping[str, Any], where: str, problems: list[Problem] | None = None
    ) -> None:
        self.options, self.where = options, where
        self.problems: list[Problem] = [] if problems is None else problems
        self._known: set[str] = set()

    def read[T](
        self, key: str, convert: Callable[[Any], T], default: T, *, required: str | None = None
    ) -> T:
        """Return ``convert(value)`` for the key's value, or ``default`` if the key is missing.

        If ``convert`` raises ``WrongValue``, record a problem and return ``default``. If
        ``required`` is given, a missing key is recorded as a problem too, with that text as its
        hint.
        """
        self._known.add(key)
        if key not in self.options:
            if required is not None:
                self.add(f"{self.where} needs {key!r}.", required)
            return default
        try:
            return convert(self.options[key])
        except WrongValue as wrong:
            self.add(f"{self.where}[{key!r}] {wrong.what}", wrong.hint)
            return default

    def given(self, **converters: Callable[[Any], Any]) -> dict[str, Any]:
        """Read the keys that ``converters`` names, and return them as arguments for a dataclass.

        The names are returned in lower case. Missing and invalid keys are left out, so that the
        dataclass's defaults apply.
        """
        values = {key.lower(): self.read(key, each, MISSING) for key, each in converters.items()}
        return {name: value for name, value in values.items() if value is not MISSING}

    def section(self, key: str, example: str) -> SettingsReader:
        """Return a reader for the nested dict at ``key``. A missing dict is treated as empty.

        If the value is not a dict, record a problem that shows ``example`` as a valid value.
        """
        none: Mapping[str, Any] = {}
        options = self.read(key, partial(_dict, example=example), none)
        return SettingsReader(options, f"{self.where}[{key!r}]", self.problems)

    def find_unknown(self, known: Collection[str] = ()) -> None:
        """Add a problem for each key that was not read and is not among ``known``."""
        for key in self.options:
            if key not in self._known and key not in known:
                self.add(*unknown_key(self.where, key, {*self._known, *known}))

    def add(self, problem: str, hint: str = "") -> None:
        """Record a problem and the hint on how to fix it."""
        self.problems.append((problem, hint))


def unknown_key(container: str, key: object, known: Collection[str]) -> Problem:
    """Return a (problem, hint) pair for an unknown key of the settings dict named ``container``.

    The problem suggests one of the ``known`` keys if that key is similar.
    """
    close = difflib.get_close_matches(str(key), known, n=1)
    guess = f" Did you mean {close[0]!r}?" if close else ""
    return (
        f"{container}[{key!r}] is not a setting.{guess}",
        f"Known keys: {', '.join(sorted(known))}.",
    )


# Converters for simple settings. Each returns the typed value or raises ``WrongValue``.


def text(value: Any) -> str:
    """Return a setting's value if it is a non-empty string, or else raise ``WrongValue``."""
    if not isinstance(value, str) or not value:
        raise WrongValue("must be a non-empty string.")
    return value


def flag(value: Any) -> bool:
    """Return a setting's value if it is True or False, or else raise ``WrongValue``."""
    if not isinstance(value, bool):
        raise WrongValue(
            "must be True or False.", "If you use django-environ, read the value with env.bool()."
        )
    return value


def optional_flag(value: Any) -> bool | None:
    """Return a setting's value if it is True, False or None, or else raise ``WrongValue``."""
    return None if value is None else flag(value)


def seconds(value: Any) -> float:
    """Convert a setting's value, which is a timedelta or a number, to seconds.

    Raise ``WrongValue`` unless it is more than zero and at most one day.
    """
    if isinstance(value, timedelta):
        value = value.total_seconds()
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        raise WrongValue("must be a timedelta or a number of seconds.")
    if not 0 < value <= 86_400:
        raise WrongValue("must be more than 0 seconds and at most a day.")
    return float(value)


def whole(least: int) -> Callable[[Any], int]:
    """Return a function that validates a setting as an integer from ``least`` to 10,000.

    The function returns the value, or raises ``WrongValue``.
    """

    def convert(value: Any) -> int:
        if isinstance(value, bool) or not isinstance(value, int) or not least <= value <= 10_000:
            raise WrongValue(f"must be a whole number from {least} to 10,000.")
        return value

    return convert


def _dict(value: Any, *, example: str) -> Mapping[str, Any]:
    if not isinstance(value, Mapping):
        raise WrongValue(f"must be a dict: {example}.")
    return value


def _topic(value: Any) -> str:
    if value != "" and (not isinstance(value, str) or form_problem(value)):
        raise WrongValue("must be a topic.", 'For example "privacy.subject_erased".')
    return str(value)


def _source(value: Any) -> str:
    if len(text(value).encode(errors="replace")) > 255:
        raise WrongValue(
            "is longer than 255 bytes, which is the limit in AMQP.",
            'Use a short path such as "/shop".',
        )
    return text(value)


def _discovered_modules(value: Any) -> tuple[str, ...]:
    endings = tuple(f".{name}" for name in DISCOVERED)
    if not isinstance(value, list | tuple) or not all(
        isinstance(each, str) and each.endswith(endings) for each in value
    ):
        raise WrongValue(
            'must be a list of events, consumers or outbox_schedules modules: ["chat.consumers"].'
        )
    return tuple(value)


def _alias(value: Any) -> str | None:
    return None if value is None else text(value)


def _databases(value: Any) -> tuple[str, ...]:
    if not isinstance(value, list | tuple) or not all(isinstance(each, str) for each in value):
        raise WrongValue(
            "must be a list of database aliases.", 'For example, write ["default", "billing"].'
        )
    for alias in value:
        if alias not in django_settings.DATABASES:
            known = ", ".join(django_settings.DATABASES)
            raise WrongValue(f"names {alias!r}, which is not in DATABASES.", f"Use these: {known}.")
    return tuple(dict.fromkeys(value))


def _count(value: Any) -> int:
    if isinstance(value, bool) or not isinstance(value, int) or value < 1:
        raise WrongValue(
            "must be a whole number above 0.",
            "If you use django-environ, read the value with env.int().",
        )
    return value


def _attempts(value: Any) -> int:
    if _count(value) > 32_000:
        raise WrongValue(
            "must be at most 32,000, because the attempts column cannot store much larger numbers."
        )
    return _count(value)


def _duration(value: Any) -> timedelta:
    if isinstance(value, timedelta):
        value = value.total_seconds()
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise WrongValue("must be a timedelta or a number of seconds.")
    if not 0 < value < 10**9:
        raise WrongValue("must be more than 0 seconds and less than thirty years.")
    return timedelta(seconds=value)


def _kept_for(value: Any) -> timedelta | None:
    return None if value is None else _duration(value)


def _kept_for_or_not_at_all(value: Any) -> timedelta | None:
    if value in (0, timedelta(0)) and value is not False:
        return timedelta(0)
    return _kept_for(value)


def _periods_by_task(value: Any) -> dict[str, timedelta]:
    hint = 'For example {"reports.tasks.*": timedelta(days=1)}.'
    if not isinstance(value, Mapping):
        raise WrongValue("must be a dict with a duration for each pattern of task names.", hint)
    return {topic_pattern(pattern, hint): _duration(each) for pattern, each in value.items()}


def _interval(value: Any) -> tuple[timedelta, timedelta]:
    if not isinstance(value, Sequence) or isinstance(value, str) or len(value) != 2:
        raise WrongValue(
            "must be a pair: the shortest and the longest wait.", "For example (0.2, 1.0)."
        )
    shortest, longest = _duration(value[0]), _duration(value[1])
    if shortest > longest:
        raise WrongValue(
            "has a minimum that is greater than its maximum.", "Write the shorter wait first."
        )
    return shortest, longest


def _one_of[T](choices: Collection[T], hint: str = "") -> Callable[[Any], T]:
    def convert(value: Any) -> T:
        for choice in choices:
            if choice == value:
                return choice
        names = ", ".join(repr(str(choice)) for choice in choices)
        raise WrongValue(f"must be one of {names}.", hint)

    return convert


#: The converter for each simple setting. The matching attribute of ``OutboxSettings`` is the
#: setting's name in lower case.
_PLAIN: Mapping[str, Callable[[Any], Any]] = {
    "DATABASE": _alias,
    "DATABASES": _databases,
    "REQUIRE_EVENT_TYPES": flag,
    "SEAL_RESPONSES": optional_flag,
    "SEAL_OUTCOMES": optional_flag,
    "ERASURE_TOPIC": _topic,
    "BEGIN_ANEW_TOPIC": _topic,
    "MAX_MESSAGE_BYTES": _count,
    "BATCH_SIZE": _count,
    "BATCH_BYTES": _count,
    "LEASE": _duration,
    "CONFIRM_TIMEOUT": _duration,
    "POLL_INTERVAL": _interval,
    "WAKEUP": _one_of(
        ("auto", "notify", "poll"),
        "If you omit this key, a commit wakes the relay on databases that support it.",
    ),
    "PUBLISH_ON_COMMIT": flag,
    "AUTODISCOVER_EXCLUDE": _discovered_modules,
    "SHOW_ERROR_DETAILS": flag,
    "UNROUTABLE_TIMEOUT": _duration,
    "BREAKER_CAP": _duration,
    "SHUTDOWN_TIMEOUT": _duration,
    "ALERT_AGE": _duration,
    "ALERT_LAG": _duration,
    "TOPOLOGY": lambda written: written,
}


def _parsed(reader: SettingsReader) -> OutboxSettings:
    defaults = OutboxSettings()
    plain = reader.given(**_PLAIN)
    added = _added | {route: each for derive in _derived for route, each in derive().items()}
    retry = _retry(reader, defaults.retry)
    celery = _celery(reader.section("CELERY", '{"APP": "shop.celery:app"}'))
    publishers = _publishers(reader)
    routes = _routes(reader, defaults.routes)
    is_routed = "ROUTES" in reader.options and "default" in routes.publishers
    is_implied = "default" not in publishers and (is_routed or not publishers)
    default = PublisherConfig(_default_backend(plain))
    if is_implied:
        publishers["default"] = default
    parsed = OutboxSettings(
        **plain,
        max_call_bytes=plain.get("max_message_bytes", defaults.max_call_bytes),
        source=reader.read("SOURCE", _source, "") or _default_source(),
        publishers={
            **publishers,
            **_queue_publishers(reader, celery, publishers),
            **{route.publisher: publisher for route, publisher in added.items()},
        },
        routes=Routes((*added, *_queue_routes(reader, celery, routes, publishers))),
        retry=retry,
        retention=_retention(reader.section("RETENTION", '{"published": timedelta(days=7)}')),
        archive=reader.read("ARCHIVE", _archive, None),
        consumers=_consumers(reader.section("CONSUMERS", '{"MAX_ATTEMPTS": 10}'), celery),
        celery=celery,
        celery_app=celery.app or _loaded_app,
        relay_handles_deliveries=is_implied
        and default.backend == DATABASE_PUBLISHER
        and not celery.app,
        mail=_mail(reader, retry),
    )
    reader.find_unknown()
    _find_contradictions(reader, parsed)
    return parsed if celery.durable is None else with_durable_route(parsed)


def _default_backend(plain: Mapping[str, Any]) -> str:
    """Return the backend of the publisher ``default``, if the settings omit it. MongoDB has no deliveries."""
    aliases = plain.get("databases") or [plain.get("database") or "default"]
    if django_settings.DATABASE_ROUTERS and not (plain.get("databases") or plain.get("database")):
        # The routers cannot be asked before the models are loaded, but such an outbox needs this app.
        has_app = any(
            app.startswith("django_outbox.mongodb") for app in django_settings.INSTALLED_APPS
        )
        aliases = django_settings.DATABASES if has_app else aliases
    engines = (django_settings.DATABASES.get(alias, {}).get("ENGINE", "") for alias in aliases)
    return LOCAL_PUBLISHER if any("mongodb" in each for each in engines) else DATABASE_PUBLISHER


def without_mail(settings: OutboxSettings) -> OutboxSettings:
    """Return the settings for a relay that claims every kind of row except e-mail."""
    others = [kind for kind in Kind if kind is not Kind.MAIL]
    return replace(settings, routes=settings.routes.of_kind(*others))


def with_durable_route(settings: OutboxSettings) -> OutboxSettings:
    """Return the settings with the route and the publisher for the calls of durable tasks.

    Celery's workers always have them, so that stored calls still run without ``DURABLE``.
    """
    if DURABLE_TASKS in settings.publishers:
        return settings
    route = Route(f"{DURABLE_TASKS}.#", DURABLE_TASKS, kind=Kind.DURABLE_TASK)
    publishers = {**settings.publishers, DURABLE_TASKS: PublisherConfig(DATABASE_PUBLISHER)}
    return replace(settings, publishers=publishers, routes=Routes((route, *settings.routes.routes)))


def _default_source() -> str:
    module = getattr(django_settings, "ROOT_URLCONF", None) or "django"
    return "/" + str(module).split(".", 1)[0]


def with_call_route(settings: OutboxSettings) -> OutboxSettings:
    """Return the settings with a route and a publisher for the calls that are stored for Celery's broker.

    Every relay of a project with a Celery app has them, because any handler may call a task.
    """
    if settings.celery_app is None or CELERY_TASKS in settings.publishers:
        return settings
    backend = "django_outbox.durable.calls.standby.StandbyPublisher"
    publisher = PublisherConfig(backend, {"APP": settings.celery_app})
    publishers = {**settings.publishers, CELERY_TASKS: publisher}
    routes = Routes((CALL_ROUTE, *settings.routes.routes))
    return replace(settings, publishers=publishers, routes=routes)


def _publishers(reader: SettingsReader) -> dict[str, PublisherConfig]:
    aliases = reader.section("PUBLISHERS", '{"default": {"BACKEND": "…", …}}')
    if "PUBLISHERS" in reader.options and not reader.options["PUBLISHERS"]:
        reader.add(
            "OUTBOX['PUBLISHERS'] is empty.",
            "Add a publisher, or omit this key to use the database.",
        )
    configs: dict[str, PublisherConfig] = {}
    for alias in aliases.options:
        entry = aliases.section(alias, '{"BACKEND": "…", …}')
        backend = entry.read(
            "BACKEND", text, "", required="Set it to the dotted path of a publisher class."
        )
        options = {key: value for key, value in entry.options.items() if key != "BACKEND"}
        configs[str(alias)] = PublisherConfig(backend, options)
    return configs


def _routes(reader: SettingsReader, default: Routes) -> Routes:
    entries = reader.read("ROUTES", _pairs, None)
    if entries is None:
        return default
    routes = []
    for position, (pattern, options) in enumerate(entries):
        entry = SettingsReader(options, f"OUTBOX['ROUTES'][{position}]", reader.problems)
        try:
            pattern_regex(pattern)
        except ValueError as error:
            entry.add(f"{entry.where} is wrong: {error}")
            continue
        ordering = entry.read("ordering", _one_of(tuple(Ordering)), Ordering.STRICT)
        on_dead = entry.read("on_dead", _one_of(tuple(OnDead)), Route.on_dead)
        published_by = entry.read("published_by", _one_of(("relay", "debezium")), "relay")
        kind = Kind.DEBEZIUM if published_by == "debezium" else Kind.EVENT
        publisher, *others = entry.read("publisher", _aliases, ["default"])
        if others and kind is Kind.DEBEZIUM:
            entry.add(
                f"{entry.where} names several publishers and has 'published_by': 'debezium'.",
                "Debezium's messages pass no relay, so they reach only one broker. Name one"
                " publisher, or set 'published_by' to 'relay'.",
            )
        routes.append(Route(pattern, publisher, ordering, on_dead, kind, tuple(others)))
        entry.find_unknown()
    return Routes(tuple(routes))


def _queue_publishers(
    reader: SettingsReader, celery: CelerySettings, aliases: Collection[str]
) -> dict[str, PublisherConfig]:
    """Return a publisher for each queue in ``SEND_TO``, whose alias is the queue's name."""
    publishers = {}
    for queue, entry in celery.send_to.items():
        if queue in aliases:
            reader.add(
                f"OUTBOX['CELERY']['SEND_TO'] adds the publisher {queue!r}, which already exists.",
                "Choose another name for the queue, or remove the entry in OUTBOX['PUBLISHERS'].",
            )
        if queue in celery.plain_queues:
            publishers[queue] = PublisherConfig(QUEUE_PUBLISHER, {"QUEUE": queue})
        else:
            options = {"APP": celery.app, "QUEUE": queue, "TASKS": entry}
            publishers[queue] = PublisherConfig(CELERY_PUBLISHER, options)
    return publishers


def local_publishers(publishers: Mapping[str, PublisherConfig]) -> list[str]:
    """Return the aliases of the publishers that serve this project's consumers without a broker."""
    backends = (DATABASE_PUBLISHER, LOCAL_PUBLISHER)
    return [alias for alias, config in publishers.items() if config.backend in backends]


def _queue_routes(
    reader: SettingsReader,
    celery: CelerySettings,
    given: Routes,
    publishers: Mapping[str, PublisherConfig],
) -> Sequence[Route]:
    """Return the given routes, changed so that each queue in ``SEND_TO`` gets all its topics."""
    if not celery.send_to:
        return given.routes
    queues = queues_by_pattern(celery.send_to)
    tasks = f"{DJANGO_TASKS}.#"  # They share the routes of events, but "#" does not mean them.
    if any(overlap(tasks, pattern) for pattern in queues):
        queues = {tasks: [], **queues}
    local = local_publishers(publishers)
    database = [alias for alias in local if publishers[alias].backend == DATABASE_PUBLISHER]
    routes = with_queues(given.routes, queues, local, database)
    for route in routes:
        names = [each for each in route.publishers if each in celery.send_to]
        if names and route.kind is Kind.DEBEZIUM:
            reader.add(
                f"OUTBOX['CELERY']['SEND_TO'] names {route.pattern!r}, which Debezium publishes.",
                "Only a relay can send it to a queue. Replace its route in OUTBOX['ROUTES'], or put"
                f" this one first: {(route.pattern, {'publisher': list(route.publishers)})!r}",
            )
        if names and route.other_publishers and max(map(len, route.publishers)) > 100:
            reader.add(
                f"OUTBOX['CELERY']['SEND_TO'] gives {route.pattern!r} several publishers, so their"
                " names are stored, but one is too long.",
                "Give each queue and publisher a name of at most 100 characters.",
            )
    return ordered_in(routes, celery.plain_queues)


def _aliases(value: Any) -> list[str]:
    aliases = list(value) if isinstance(value, list | tuple) else [value]
    if not aliases or not all(isinstance(each, str) and each for each in aliases):
        raise WrongValue(
            "must be a non-empty string, or a list of them.",
            'Name keys of OUTBOX["PUBLISHERS"], for example "default" or ["broker", "database"].',
        )
    if len(set(aliases)) < len(aliases):
        raise WrongValue("names a publisher twice.")
    if len(aliases) > 1 and max(map(len, aliases)) > 100:
        raise WrongValue("has an alias of more than 100 characters, which cannot be stored.")
    return aliases


def _pairs(value: Any) -> Sequence[tuple[str, Mapping[str, Any]]] | None:
    is_list = isinstance(value, Sequence) and not isinstance(value, str)
    for entry in value if is_list else [None]:
        match entry:
            case [str(), Mapping()]:
                continue
            case _:
                raise WrongValue(
                    "must be a list of pairs, each a topic pattern and its options:"
                    ' [("invoice.*", {"publisher": "default"})].'
                )
    return list(value)


def _retry(reader: SettingsReader, default: RetryPolicy) -> RetryPolicy:
    policy = RetryPolicy(
        base=reader.read("BACKOFF_BASE", _duration, default.base),
        cap=reader.read("BACKOFF_CAP", _duration, default.cap),
        max_attempts=reader.read("MAX_ATTEMPTS", _attempts, default.max_attempts),
    )
    if policy.base > policy.cap:
        reader.add(
            f"{reader.where}['BACKOFF_BASE'] is longer than {reader.where}['BACKOFF_CAP'].",
            "BACKOFF_BASE limits the first retry delay and BACKOFF_CAP limits all delays."
            " Lower BACKOFF_BASE or raise BACKOFF_CAP.",
        )
    return policy


def _retention(reader: SettingsReader) -> Retention:
    others = dict.fromkeys(("discarded", "dead", "processed", "audit", "failures"), _kept_for)
    given = reader.given(published=_kept_for_or_not_at_all, dead_tasks=_periods_by_task, **others)
    reader.find_unknown()
    return Retention(**given)


def _archive(value: Any) -> ArchiveConfig | None:
    if value is None:
        return None
    options = {"BACKEND": value} if isinstance(value, str) else value
    backend = options.get("BACKEND") if isinstance(options, Mapping) else None
    if not isinstance(backend, str) or not backend:
        raise WrongValue(
            "must be the path of a callable, or a dict with one under BACKEND.",
            'For example {"BACKEND": "django_outbox.operations.archive.JsonLinesArchive",'
            ' "STORAGE": "default"}.',
        )
    return ArchiveConfig(backend, {key: each for key, each in options.items() if key != "BACKEND"})


def _consumers(reader: SettingsReader, celery: CelerySettings) -> ConsumerSettings:
    retry = _retry(reader, ConsumerSettings().retry)
    cache_hint = (
        "With 'cache', message ids are stored in the cache that CACHE names, and expire"
        " automatically."
    )
    given = reader.given(
        SEEN_IN=_one_of(("table", "cache"), cache_hint),
        CACHE=text,
        DEAD_LETTERS_IN=_one_of(("broker", "table")),
        CONSUMER_TIMEOUT=_duration,
        TIMEOUT=_kept_for,
    )
    reader.find_unknown()
    if celery.receive_from:
        given.setdefault("dead_letters_in", "table")
    return ConsumerSettings(retry=retry, **given)


def _app_path(value: Any) -> str:
    if not isinstance(value, str):
        raise WrongValue(
            "must be the import path of a Celery app.", 'For example "shop.celery:app".'
        )
    return value


def _tick(value: Any) -> timedelta:
    tick = _duration(value)
    if not 1 <= tick.total_seconds() <= 3600:
        raise WrongValue("must be between 1 and 3,600 seconds.")
    return tick


def amqp_name(value: Any) -> str:
    """Return a valid name for a queue or an exchange, or else raise ``WrongValue``."""
    name = text(value)
    if len(name.encode()) > 200 or name.startswith("amq."):
        raise WrongValue("must be at most 200 bytes long and must not begin with 'amq.'.")
    return name


TASKS_HINT = (
    'For example: {"invoice.*": "ledger.tasks.book_invoice"}. The first matching pattern is used.'
)


def tasks_by_pattern(value: Any) -> Mapping[str, str]:
    """Return a setting's dict of topic patterns and task names, or else raise ``WrongValue``."""
    if not isinstance(value, Mapping) or not value:
        raise WrongValue("must be a dict that maps topic patterns to task names.", TASKS_HINT)
    for pattern, task in value.items():
        if not isinstance(task, str) or not task:
            raise WrongValue("contains a task name that is empty or is not a string.", TASKS_HINT)
        topic_pattern(pattern)
    return dict(value)


def _queue_names(value: Any) -> tuple[str, ...]:
    if not isinstance(value, list | tuple):
        raise WrongValue('must be a list of queue names: ["invoices"].')
    try:
        return tuple(map(amqp_name, value))
    except WrongValue as wrong:
        raise WrongValue(f"has an invalid queue name. A name {wrong.what}") from None


def _entries_by_queue(value: Any) -> dict[str, Mapping[str, str] | tuple[str, ...]]:
    hint = (
        'For example: {"invoices": ["invoice.*"]} on RabbitMQ, or'
        ' {"invoices": {"invoice.*": "ledger.book_invoice"}}.'
    )
    if not isinstance(value, Mapping):
        raise WrongValue("must be a dict with an entry for each queue.", hint)
    entries = {}
    for queue in _queue_names(list(value)):
        try:
            entries[queue] = _queue_entry(value[queue])
        except WrongValue as wrong:
            raise WrongValue(f"has the queue {queue!r}, whose value {wrong.what}", hint) from None
    return entries


def _queue_entry(value: Any) -> Mapping[str, str] | tuple[str, ...]:
    if not isinstance(value, Mapping | list | tuple) or not value:
        raise WrongValue(
            "must be a dict that maps topic patterns to task names, or a list of topic patterns."
            " It cannot be empty."
        )
    return tasks_by_pattern(value) if isinstance(value, Mapping) else pattern_list(value)


def _celery(reader: SettingsReader) -> CelerySettings:
    outside = _one_of(("send", "enqueue", "error"))
    given = reader.given(
        OUTSIDE_TRANSACTION=outside,
        EXCLUDE=pattern_list,
        DURABLE=lambda value: None if value is None else pattern_list(value),
        SEAL=optional_flag,
        APP=_app_path,
        TICK=_tick,
        KEEP_CONNECTIONS=flag,
        SEND_TO=_entries_by_queue,
        RECEIVE_FROM=_queue_names,
        DURABLE_INBOX=flag,
    )
    reader.find_unknown()
    return CelerySettings(**given)


def _mail(outbox: SettingsReader, relay: RetryPolicy) -> MailSettings:
    example = '{"MAX_BYTES": 10_000_000}'
    options = outbox.read(
        "MAIL", lambda value: _dict({} if value is None else value, example=example), None
    )
    reader = SettingsReader(options or {}, "OUTBOX['MAIL']", outbox.problems)
    # A mail server that answers "try later" expects a retry in minutes, not in seconds.
    base = MailSettings().retry.base
    cap = reader.options.get("BACKOFF_CAP")
    with suppress(WrongValue):
        base = min(base, relay.cap if cap is None else _duration(cap))
    given = reader.given(BACKEND=text, MAX_BYTES=_count)
    retry = _retry(reader, replace(relay, base=base))
    reader.find_unknown()
    return MailSettings(retry=retry, **given)


def pattern_list(value: Any, wanted: str = 'patterns: ["reports.*"]') -> tuple[str, ...]:
    """Return a setting's list of topic patterns as a tuple, or raise ``WrongValue`` if it is invalid.

    ``wanted`` describes the expected patterns in the error message, and includes an example.
    """
    if isinstance(value, str) or not isinstance(value, Sequence):
        raise WrongValue(f"must be a list of {wanted}.")
    return tuple(map(topic_pattern, value))


def topic_pattern(value: Any, hint: str = "") -> str:
    """Return a setting's topic pattern, or raise ``WrongValue`` with the hint if it is invalid."""
    pattern = value if isinstance(value, str) else ""
    try:
        pattern_regex(pattern)
    except ValueError as error:
        raise WrongValue(f"is wrong: {error}", hint) from None
    return pattern


def _find_contradictions(reader: SettingsReader, parsed: OutboxSettings) -> None:
    if parsed.celery.durable is not None and not parsed.celery.app:
        reader.add(
            "OUTBOX['CELERY']['DURABLE'] needs OUTBOX['CELERY']['APP'], whose workers run the tasks.",
            'Add the import path of your Celery app, as in "APP": "shop.celery:app".',
        )
    if (parsed.celery.send_to or parsed.celery.receive_from) and not parsed.celery.app:
        reader.add(
            "SEND_TO and RECEIVE_FROM need OUTBOX['CELERY']['APP'], whose broker has the queues.",
            'Add the import path of your Celery app, as in "APP": "shop.celery:app".',
        )
    if parsed.celery.durable_inbox and not parsed.celery.receive_from:
        reader.add(
            "OUTBOX['CELERY']['DURABLE_INBOX'] needs OUTBOX['CELERY']['RECEIVE_FROM'].",
            'List the queues whose events it stores, as in "RECEIVE_FROM": ["invoices"].',
        )
    for route in parsed.routes.routes:
        for alias in sorted(set(route.publishers) - parsed.publishers.keys()):
            reader.add(
                f"OUTBOX['ROUTES'] sends {route.pattern!r} to the publisher"
                f" {alias!r}, which is not in OUTBOX['PUBLISHERS'].",
                f"Known publishers: {', '.join(sorted(parsed.publishers))}.",
            )
    captured = {route.publisher for route in parsed.routes.of_kind(Kind.DEBEZIUM).routes}
    if len(captured) > 1:
        names = ", ".join(map(repr, sorted(captured)))
        reader.add(
            f"OUTBOX['ROUTES'] uses Debezium with several publishers: {names}.",
            "A Debezium connector has only one destination. Set 'published_by': 'relay' on"
            " the routes of the other publishers.",
        )
    if parsed.databases and parsed.database and parsed.database not in parsed.databases:
        reader.add(
            f"OUTBOX['DATABASE'] is {parsed.database!r}, which is not in OUTBOX['DATABASES'].",
            "Add it to the list, or remove OUTBOX['DATABASE'].",
        )
    if parsed.begin_anew_topic and parsed.begin_anew_topic == parsed.erasure_topic:
        reader.add(
            "OUTBOX['BEGIN_ANEW_TOPIC'] is the same as OUTBOX['ERASURE_TOPIC'].",
            "Use another topic. Otherwise other services erase a person who has come back.",
        )
    if parsed.lease / 2 < parsed.confirm_timeout:
        reader.add(
            f"OUTBOX['LEASE'] ({parsed.lease.total_seconds():g} s) is too short for"
            f" OUTBOX['CONFIRM_TIMEOUT'] ({parsed.confirm_timeout.total_seconds():g} s).",
            "Make LEASE at least twice CONFIRM_TIMEOUT. A relay sends messages during the"
            " first half of its lease and then waits for the broker to confirm them. If the"
            " lease expires first, another relay sends the same messages again.",
        )
    if parsed.archive is not None and parsed.retention.published == timedelta(0):
        reader.add(
            "OUTBOX['ARCHIVE'] is set, but OUTBOX['RETENTION']['published'] is 0. The relay"
            " deletes each message as soon as it is published, so the archive never sees it.",
            "Keep published messages for a while, for example one hour, or remove ARCHIVE.",
        )
    remembered = parsed.retention.processed
    if remembered and remembered < parsed.lease + parsed.retry.cap:
        reader.add(
            "OUTBOX['RETENTION']['processed'] is shorter than OUTBOX['LEASE'] plus"
            " OUTBOX['BACKOFF_CAP'].",
            "Increase RETENTION['processed']. If the broker's confirmation is lost, the"
            " relay can send a message again that much later. A consumer whose inbox record"
            " has already been deleted would then handle the message twice.",
        )
    for name in ("published", "discarded", "dead"):
        kept: timedelta | None = getattr(parsed.retention, name)
        if kept and kept < parsed.lease:
            or_zero = (
                ", or to 0 to delete messages as soon as they are published"
                if name == "published"
                else ""
            )
            reader.add(
                f"OUTBOX['RETENTION'][{name!r}] is shorter than OUTBOX['LEASE'].",
                f"Set it to at least the value of LEASE{or_zero}.",
            )
