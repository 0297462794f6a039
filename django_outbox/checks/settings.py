"""System checks that need no database connection.

They cover the settings, publishers, consumers, encryption and deployment.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from importlib.metadata import PackageNotFoundError, distribution
from typing import Any

from django.apps import apps
from django.conf import settings as django_settings
from django.core import checks
from django.core.checks import CheckMessage, Error

from django_outbox.conf import (
    TASK_BACKEND,
    outbox_settings,
    settings_problems,
    task_backends,
)
from django_outbox.consumers.options import takes_arguments
from django_outbox.consumers.registry import is_registered, registry_problems
from django_outbox.databases import supports_deliveries
from django_outbox.event_types.registry import all_event_types
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.messages.policies import PublisherConfig
from django_outbox.messages.routing import (
    CELERY_TASKS,
    DJANGO_TASKS,
    EVENT_KINDS,
    TASK_CONSUMER,
    Kind,
    Route,
    covers,
)
from django_outbox.messages.task_kinds import task_kind
from django_outbox.parts import uses_topology
from django_outbox.publishers.base import InProcessPublisher, Publisher
from django_outbox.publishers.registry import (
    all_brokers,
    is_forgetful,
    lease_problems,
    make_publisher,
    publisher_class,
)

# Checks of ``settings.OUTBOX``, including its publishers, routes and archive.

#: Matches the usual sources, such as "/billing", which are valid without asking the validator.
_PLAIN_PATH = re.compile(r"(/[\w.-]+)*/?", re.ASCII)

_METHODS = ("publish", "probe", "close", "check")


def check_settings(**kwargs: Any) -> list[CheckMessage]:
    """Report each key of ``OUTBOX`` that is unknown, invalid or in conflict with another key."""
    return [wrong_setting(problem, hint) for problem, hint in settings_problems()]


def check_publishers(**kwargs: Any) -> Iterator[CheckMessage]:
    """Check that each publisher class imports, has the required methods and accepts its options."""
    for alias, config in outbox_settings().publishers.items():
        yield from _check_publisher(alias, config)


def _check_publisher(alias: str, config: PublisherConfig) -> Iterator[CheckMessage]:
    try:
        backend = publisher_class(config.backend)
    except ImportError as error:
        yield publisher_not_found(alias, config.backend, error)
        return
    missing = [name for name in _METHODS if not callable(getattr(backend, name, None))]
    if missing or not isinstance(backend, type):
        yield not_a_publisher(alias, config.backend, missing)
        return
    if not takes_arguments(backend, 2):
        yield not_a_publisher(alias, config.backend, ["__init__(self, alias, options)"])
    if not takes_arguments(backend.check, 2):
        signature = "the class method check(cls, alias, options)"
        yield not_a_publisher(alias, config.backend, [signature])
        return
    for problem, hint in backend.check(alias, config.options) or ():
        yield wrong_publisher_option(problem, hint)


def check_lease(**kwargs: Any) -> Iterator[CheckMessage]:
    """Check that no route's publisher can take longer than half of ``OUTBOX["LEASE"]`` to publish.

    Publishers that do not state their maximum duration in ``longest_publish`` are not checked.
    """
    settings = outbox_settings()
    made: dict[str, Publisher] = {}
    for alias in settings.routes.publishers:
        # A custom publisher may raise anything; check_publishers reports why it cannot be made.
        with suppress(Exception):
            made[alias] = make_publisher(alias)
    for problem, hint in lease_problems(settings, made):
        yield lease_too_short(problem, hint)


def check_archive(**kwargs: Any) -> Iterator[CheckMessage]:
    """Check that ``OUTBOX["ARCHIVE"]``, which receives messages before they are pruned, is usable."""
    if outbox_settings().archive is None:
        return
    from django_outbox.operations.archive import configured_archive

    try:
        configured_archive()
    except ImproperlyConfiguredOutbox as error:
        yield unusable_archive(str(error))


def check_routes(**kwargs: Any) -> Iterator[CheckMessage]:
    """Report each route whose topics an earlier route matches first."""
    routes = outbox_settings().routes.of_kind(*EVENT_KINDS).routes
    for position, route in enumerate(routes):
        hiding = (each for each in routes[:position] if covers([each.pattern], route.pattern))
        if earlier := next(hiding, None):
            report = (
                options_of_route_unused if _loses_options(route, earlier) else unreachable_route
            )
            yield report(route.pattern, earlier.pattern)


def _loses_options(route: Route, earlier: Route) -> bool:
    """Return whether the project has given the hidden route options that the earlier one does not share."""
    if all(map(is_forgetful, earlier.publishers)):  # Test settings have put it before all others.
        return False
    written = getattr(django_settings, "OUTBOX", {}).get("ROUTES") or ()
    has_options = any(pattern == route.pattern and options for pattern, options in written[1:])
    return has_options and replace(route, pattern=earlier.pattern) != earlier


def check_source(**kwargs: Any) -> Iterator[CheckMessage]:
    """Check that ``OUTBOX["SOURCE"]`` is a URI reference, as CloudEvents 1.0 requires."""
    source = outbox_settings().source
    if _PLAIN_PATH.fullmatch(source):
        return
    from django_outbox.event_types.schemas import CompiledSchema

    if CompiledSchema({"format": "uri-reference"}).violations(source):
        yield no_uri_reference(source)


def wrong_setting(problem: str, hint: str) -> Error:
    return Error(problem, hint=hint or None, id="django_outbox.E001")


def publisher_not_found(alias: str, backend: str, error: ImportError) -> Error:
    return Error(
        f"OUTBOX['PUBLISHERS'][{alias!r}]['BACKEND'] is {backend!r}, which cannot be imported:"
        f" {error}",
        hint="Use the full dotted path of the class, and install the packages that it needs.",
        id="django_outbox.E002",
    )


def not_a_publisher(alias: str, backend: str, missing: Sequence[str]) -> Error:
    lacks = f" It lacks {', '.join(missing)}." if missing else " It is not a class."
    return Error(
        f"OUTBOX['PUBLISHERS'][{alias!r}]['BACKEND'] is {backend!r}, which is not a "
        f"publisher.{lacks}",
        hint="Use a class that implements django_outbox.publishers.base.Publisher.",
        id="django_outbox.E003",
    )


def wrong_publisher_option(problem: str, hint: str) -> Error:
    return Error(problem, hint=hint or None, id="django_outbox.E004")


def lease_too_short(problem: str, hint: str) -> Error:
    return Error(problem, hint=hint, id="django_outbox.E006")


def no_uri_reference(source: str) -> checks.Warning:
    return checks.Warning(
        f"OUTBOX['SOURCE'] is {source!r}, which is not a URI reference. Other services may "
        "reject the events.",
        hint="Write it without spaces, accents and quotes, for example '/billing'.",
        id="django_outbox.W006",
    )


def unusable_archive(problem: str) -> Error:
    return Error(
        problem,
        hint="Correct OUTBOX['ARCHIVE']. Its STORAGE must be an alias in STORAGES, and your own archive "
        "must be a callable that takes a list of ArchivedMessage, or a class with callable "
        "instances. Until then, pruning deletes nothing.",
        id="django_outbox.E007",
    )


def unreachable_route(pattern: str, earlier: str) -> checks.Warning:
    return checks.Warning(
        f"The route {pattern!r} in OUTBOX['ROUTES'] is never used, because the earlier route "
        f"{earlier!r} matches first.",
        hint="The first matching route is used. Put specific patterns before general ones.",
        id="django_outbox.W002",
    )


def options_of_route_unused(pattern: str, earlier: str) -> Error:
    return Error(
        f"The options of the route {pattern!r} in OUTBOX['ROUTES'] have no effect, because the earlier"
        f" route {earlier!r} matches first.",
        hint="Put specific patterns before general ones, or remove the route.",
        id="django_outbox.E022",
    )


# Checks of consumers, and of the queues for their topics.


def check_consumers(**kwargs: Any) -> list[CheckMessage]:
    """Check that the registered consumers have unique names and use existing databases."""
    return [wrong_consumer(problem, hint) for problem, hint in registry_problems()]


def check_topology(**kwargs: Any) -> Iterator[CheckMessage]:
    """Check that the broker topology is valid and that its queues match the consumers."""
    settings = outbox_settings()
    in_publishers = any("QUEUES" in each.options for each in settings.publishers.values())
    if not (uses_topology() or in_publishers) or registry_problems():
        return  # Return early, so that no broker's client library is imported.
    from django_outbox.operations.monitoring.topics import Gap, all_bindings, dead_ends

    try:
        queues = [queue for broker in all_brokers() for queue in broker.queues()]
    except ImproperlyConfiguredOutbox as error:
        report = unknown_consumer if _lacks_a_listed_consumer() else unusable_topology
        yield report(str(error))
        return
    about = {
        Gap.CONSUMER: queue_without_consumer,
        Gap.CONSUMER_OF_TOPIC: topic_without_consumer,
        Gap.QUEUE_OF_CONSUMER: consumer_without_queue,
    }
    for found in dead_ends(all_bindings()) if queues or in_publishers else ():
        if found.gap in about:
            yield about[found.gap](found.text, found.hint)


def _lacks_a_listed_consumer() -> bool:
    """Return whether the ``CONSUMERS`` of a queue name a consumer that this process does not have."""
    settings = outbox_settings()
    names: list[object] = []
    for options in (settings.topology, *(each.options for each in settings.publishers.values())):
        with suppress(AttributeError, TypeError):  # The setting may have any shape.
            for queue in options.get("QUEUES", {}).values():
                if isinstance(listed := queue.get("CONSUMERS"), list | tuple):
                    names += listed
    return any(isinstance(name, str) and not is_registered(name) for name in names)


def wrong_consumer(problem: str, hint: str) -> Error:
    return Error(problem, hint=hint or None, id="django_outbox.E005")


def queue_without_consumer(problem: str, hint: str) -> checks.Warning:
    return checks.Warning(problem, hint=hint, id="django_outbox.W016")


def topic_without_consumer(problem: str, hint: str) -> checks.Warning:
    return checks.Warning(problem, hint=hint, id="django_outbox.W017")


def consumer_without_queue(problem: str, hint: str) -> checks.Error:
    return checks.Error(problem, hint=hint, id="django_outbox.E021")


def unusable_topology(problem: str) -> Error:
    return Error(problem, id="django_outbox.E019")


def unknown_consumer(problem: str) -> checks.Warning:
    # Test settings may leave out the consumer's app or task backend, and its module may need migrate.
    return checks.Warning(
        problem,
        hint="Fix the topology. Until then, outbox_topology and outbox_consume refuse to run.",
        id="django_outbox.W019",
    )


# Checks that the project can encrypt the personal fields of its messages.


def check_personal_members(**kwargs: Any) -> list[CheckMessage]:
    """Check that the encryption app and the keyrings are set up if messages need them.

    Without them, ``enqueue()`` would raise an error for the first message with personal fields.
    """
    sealed = sorted({each.topic for each in all_event_types() if each.has_personal})
    if not settings_problems() and outbox_settings().celery.seal:
        sealed.append(f"{CELERY_TASKS}.#")
    if task_backends() and task_kind(TASK_CONSUMER).encrypting_backends():
        sealed.append(f"{DJANGO_TASKS}.#")
    indexed = sorted({each.topic for each in all_event_types() if each.index_by})
    topics = sorted({*sealed, *indexed})
    if not topics:
        return _check_unused_keyring()
    from django_outbox.encryption.conf import settings_problems as encryption_problems

    if encryption_problems():
        return []
    if not apps.is_installed("django_outbox.encryption"):
        problem = f"{_named(topics)} have personal fields that cannot be encrypted"
        return [encryption_not_installed(problem)]
    from django_outbox.encryption.conf import DEFAULT, INDEX, encryption_settings

    settings = encryption_settings()
    sealed = [topic for topic in sealed if topic not in settings.topic_providers]
    missing = [(DEFAULT, sealed), (INDEX, indexed)]
    return [
        no_keyring(ring, which)
        for ring, which in missing
        if which and ring not in settings.providers
    ]


def _check_unused_keyring() -> list[CheckMessage]:
    options = getattr(django_settings, "OUTBOX_ENCRYPTION", None)
    if apps.is_installed("django_outbox.encryption") or not isinstance(options, Mapping):
        return []
    if not (options.get("KEYRINGS") or options.get("KEYRINGS_FROM_ENV")):
        return []
    problem = (
        "OUTBOX_ENCRYPTION has a keyring, but responses, outcomes and task arguments are stored in"
        " plaintext"
    )
    return [encryption_not_installed(problem)]


def encryption_not_installed(problem: str) -> Error:
    return Error(
        f"{problem}, because the app django_outbox.encryption is not installed.",
        hint="Add 'django_outbox.encryption' to INSTALLED_APPS and run migrate.",
        id="django_outbox.E008",
    )


def no_keyring(ring: str, topics: Sequence[str]) -> Error:
    return Error(
        f"{_named(topics)} have personal fields and need the keyring {ring!r}, which is not "
        "in OUTBOX_ENCRYPTION['KEYRINGS'].",
        hint="Set OUTBOX_ENCRYPTION['KEYRINGS_FROM_ENV'] to True, and create a key with "
        "manage.py outbox_keys generate. If another service sends these "
        "events, put the key that it exports into OUTBOX_ENCRYPTION['TOPIC_KEYS']. If this "
        "project does not need to decrypt them, silence this check.",
        id="django_outbox.E009",
    )


def _named(topics: Sequence[str]) -> str:
    more = f" and {len(topics) - 5} more" if len(topics) > 5 else ""
    return f"Events of {', '.join(map(repr, topics[:5]))}{more}"


# A route for Django's tasks. The other checks of tasks need their framework, which may not be installed.


def check_task_backend(**kwargs: Any) -> Iterator[CheckMessage]:
    """Warn about a route for Django's tasks if no backend in ``TASKS`` uses the outbox."""
    if task_backends():
        return
    written = getattr(django_settings, "OUTBOX", {}).get("ROUTES", ())  # SEND_TO may imply more.
    if any(pattern.startswith(f"{DJANGO_TASKS}.") for pattern, _ in written):
        yield incomplete_task_set_up(
            "OUTBOX['ROUTES'] has a route for Django's tasks, but no backend in TASKS uses the outbox.",
            f"Set TASKS['default']['BACKEND'] to {TASK_BACKEND!r}, or remove the route.",
        )


def incomplete_task_set_up(problem: str, hint: str) -> checks.Warning:
    return checks.Warning(problem, hint=hint, id="django_outbox.W074")


# Installed distributions that conflict with this package.

#: An unrelated project on PyPI that installs its files into the same directory as this package.
_NAMESAKE = "django-outbox"


def check_environment(**kwargs: Any) -> list[CheckMessage]:
    """Check that the unrelated distribution ``django-outbox`` is not installed."""
    try:
        distribution(_NAMESAKE)
    except PackageNotFoundError:
        return []
    return [name_clash()]


def name_clash() -> Error:
    return Error(
        "The distribution django-outbox is installed. It is an unrelated project that also "
        "installs a package named django_outbox, so it overwrites files of "
        "django-transactional-outbox.",
        hint="Run pip uninstall django-outbox. Then install this package again from where you got"
        " it: pip install --force-reinstall --no-deps path/to/clone",
        id="django_outbox.E020",
    )


# Checks that run with ``--deploy``. They report settings that are suitable only for development.

#: Cache backends that are private to one process or store nothing.
_NOT_SHARED = (
    "django.core.cache.backends.locmem.LocMemCache",
    "django.core.cache.backends.dummy.DummyCache",
)


def check_publishers_for_production(**kwargs: Any) -> Iterator[CheckMessage]:
    """Check that no route uses the console or in-memory publisher, which deliver nothing."""
    settings = outbox_settings()
    for alias, config in settings.publishers.items():
        if alias in settings.routes.publishers and is_forgetful(alias):
            yield forgetful_publisher(alias, config.backend)


def check_source_is_set(**kwargs: Any) -> Iterator[CheckMessage]:
    """Check that ``OUTBOX["SOURCE"]`` is set if events are published to a broker."""
    if getattr(django_settings, "OUTBOX", {}).get("SOURCE"):
        return
    routes = outbox_settings().routes.of_kind(*EVENT_KINDS)
    if routes.of_kind(Kind.DEBEZIUM).routes or any(map(_leaves_the_project, routes.publishers)):
        yield source_not_set(outbox_settings().source)


def _leaves_the_project(alias: str) -> bool:
    with suppress(ImportError, KeyError):  # Other checks report it.
        backend: object = publisher_class(outbox_settings().publishers[alias].backend)
        return isinstance(backend, type) and not issubclass(backend, InProcessPublisher)
    return False


def check_seen_in_cache(**kwargs: Any) -> Iterator[CheckMessage]:
    """Warn if consumers detect duplicates with a cache that is not shared between processes.

    This applies only if ``OUTBOX["CONSUMERS"]["SEEN_IN"]`` is ``"cache"``.
    """
    consumers = outbox_settings().consumers
    backend = django_settings.CACHES.get(consumers.cache, {}).get("BACKEND", "")
    if consumers.seen_in == "cache" and backend in _NOT_SHARED:
        yield cache_not_shared(consumers.cache, backend)


def forgetful_publisher(alias: str, backend: str) -> checks.Warning:
    name = backend.rsplit(".", 1)[1]
    without_broker = "database" if supports_deliveries() else "local"
    return checks.Warning(
        f"OUTBOX['PUBLISHERS'][{alias!r}] is a {name}, so messages are marked as published "
        "but are not delivered.",
        hint=f"This publisher is for development and tests. Use the {without_broker}, RabbitMQ, "
        "Kafka or Celery publisher.",
        id="django_outbox.W003",
    )


def source_not_set(default: str) -> Error:
    return Error(
        "OUTBOX['SOURCE'] is not set, but events are published to a broker. Receivers identify an event"
        f" by its source and id, and other projects can have the same default, {default!r}.",
        hint=f"If this project has published events, keep today's value: 'SOURCE': {default!r}. If it is"
        " new, or another service has that source too, choose a name of its own, such as '/billing'.",
        id="django_outbox.E029",
    )


def cache_not_shared(alias: str, backend: str) -> checks.Warning:
    return checks.Warning(
        f"OUTBOX['CONSUMERS']['SEEN_IN'] is 'cache', but the cache {alias!r} is a "
        f"{backend.rsplit('.', 1)[1]}, which is not shared between processes. Duplicate "
        "messages can go undetected.",
        hint="Use a cache that all consumer processes share, or set 'SEEN_IN' to 'table'.",
        id="django_outbox.W026",
    )
