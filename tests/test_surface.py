"""What released versions offered to programs is still offered: names, arguments, settings, flags.

``tests/surface.txt`` has one line for each thing that a user can name. A release adds its new ones:
``uv run python -m tests.test_surface``. No line is ever taken away.
"""

from __future__ import annotations

import argparse
import inspect
import os
import re
from collections.abc import Callable, Iterator
from enum import EnumType
from importlib import import_module
from pathlib import Path
from typing import Any

import django
import pytest

ROOT = Path(__file__).parents[1]
RECORDED = ROOT / "tests" / "surface.txt"

#: Where the classes stand whose attributes programs use.
_OPEN_CLASSES = (
    "conf",
    "context",
    "messages",
    "models",
    "observers",
    "producer",
    "publishers.base",
    "testing",
    "deliveries.runners",
    "encryption.decryptors",
    "encryption.erasure_places",
    "encryption.kms",
    "keys",
    "tenants",
    "transports",
    "webhooks",
)

#: Django 6.0 and later add this attribute to every model.
_ADDED_BY_DJANGO = {"NotUpdated"}

#: The arguments of a call to an enum. Only Python 3.11 reports them through ``inspect``.
_ENUM_CALL = {
    (kind, each.name)
    for each in list(inspect.signature(EnumType.__call__).parameters.values())[1:]
    for kind in ("argument", "required")
    if each.kind is not each.VAR_POSITIONAL and (kind == "argument" or each.name == "value")
}

#: Modules that users import from, by their documentation, settings, migrations or tests, and what they
#: take there. Empty: all of ``__all__``, or all that the module defines itself.
MODULES = {
    "django_outbox": "",
    "django_outbox.admin": "",
    "django_outbox.brokers.rabbitmq.options": "read_connection_options",
    "django_outbox.brokers.rabbitmq.topology_options": "connection_settings",
    "django_outbox.causes": "Cause",
    "django_outbox.conf": "OutboxSettings outbox_settings",
    "django_outbox.consumers": "",
    "django_outbox.consumers.celery": "",
    "django_outbox.consumers.registry": "consumers_for",
    "django_outbox.context": "HandlingContext context current_context",
    "django_outbox.contrib.celery": "",
    "django_outbox.contrib.health.checks": "Outbox",
    "django_outbox.contrib.health.views": "HealthView",
    "django_outbox.contrib.opentelemetry": "install uninstall",
    "django_outbox.contrib.prometheus": "OutboxCollector install uninstall",
    "django_outbox.contrib.rest_framework": "",
    "django_outbox.contrib.sentry": "install uninstall",
    "django_outbox.databases.clock": "DatabaseNow",
    "django_outbox.databases.columns": "ExactCharField",
    "django_outbox.databases.indexes": "VendorIndex",
    "django_outbox.databases.migration_operations": "",
    "django_outbox.databases.partitioning": "PartitionOutbox",
    "django_outbox.deliveries.runners": "Runner register_runner",
    "django_outbox.encryption": "",
    "django_outbox.encryption.admin": "BlindSearchMixin",
    "django_outbox.encryption.blind_index": "tag_of tags_of",
    "django_outbox.encryption.debug": "MaskingReporterFilter",
    "django_outbox.encryption.decryptors": "Decryptor EncryptedModelFields FernetEncryptedFields",
    "django_outbox.encryption.erasure": "",
    "django_outbox.encryption.erasure_admin": "EraseMixin",
    "django_outbox.encryption.erasure_places": "Erasure Person Place",
    "django_outbox.encryption.exceptions": "",
    "django_outbox.encryption.jwe": (
        "exported_jwk is_wrapper member_kid open_member parse_jwks seal_member wrap"
    ),
    "django_outbox.encryption.key_admin": "register",
    "django_outbox.encryption.kms": "",
    "django_outbox.encryption.models": "SubjectKey",
    "django_outbox.encryption.providers": "",
    "django_outbox.encryption.rotation": "Source register_source",
    "django_outbox.event_types": "",
    "django_outbox.exceptions": "",
    "django_outbox.keys": "KeyedResult",
    "django_outbox.logs": "ContextFilter",
    "django_outbox.mail": "",
    "django_outbox.messages": "HeaderValue Message",
    "django_outbox.models": "",
    "django_outbox.observers": "Observer add_observer remove_observer",
    "django_outbox.operations.archive": "JsonLinesArchive",
    "django_outbox.operations.dead_letters.mover": "store_dead_letter",
    "django_outbox.operations.pauses": "active_pauses pause resume",
    "django_outbox.operations.requeue": "requeue",
    "django_outbox.operations.stopping": "StopOutcome stop",
    "django_outbox.operations.tenants": "Retirement retire_tenant",
    "django_outbox.producer": "Event enqueue enqueue_many",
    "django_outbox.publishers.base": "Bounded Outcome Publisher Receipt",
    "django_outbox.publishers.celery": "",
    "django_outbox.publishers.console": "ConsolePublisher",
    "django_outbox.publishers.database": "DatabasePublisher",
    "django_outbox.publishers.kafka": "",
    "django_outbox.publishers.local": "LocalPublisher",
    "django_outbox.publishers.locmem": "LocMemPublisher outbox",
    "django_outbox.publishers.rabbitmq": "RabbitMQPublisher",
    "django_outbox.publishers.registry": "publisher_for",
    "django_outbox.relay.loop": "Relay",
    "django_outbox.schedules": "",
    "django_outbox.signals": "",
    "django_outbox.tasks": "prune relay",
    "django_outbox.tenants": "DjangoTenants Tenants UnknownTenant current_tenant",
    "django_outbox.testing": "",
    "django_outbox.transports": "",
    "django_outbox.webhooks": "",
    "django_outbox.webhooks.admin": "register",
    "django_outbox.webhooks.incoming": "",
    "django_outbox.webhooks.incoming.testing": "post_webhook",
    "django_outbox.webhooks.models": "",
    "django_outbox.webhooks.outgoing.attempts": "AttemptRecord",
    "django_outbox.webhooks.outgoing.capture": "CapturedWebhook",
    "django_outbox.django_tasks": "",
}


def surface() -> set[str]:
    """One line for each thing that a user can name in this checkout."""
    lines: set[str] = set()
    for module, chosen in MODULES.items():
        for name in chosen.split() or _names_of(import_module(module)):
            thing = getattr(import_module(module), name)
            lines |= {f"name {module}.{name}", *_details(f"{module}.{name}", thing)}
    return lines | {*_commands(), *_settings(), *_documented()}


def _names_of(module: Any) -> list[str]:
    if hasattr(module, "__all__"):
        return list(module.__all__)
    return [
        name
        for name, thing in vars(module).items()
        if name[0] != "_" and (type(thing).__name__ == "Signal" or _is_of(module, thing))
    ]


def _is_of(module: Any, thing: Any) -> bool:
    return callable(thing) and getattr(thing, "__module__", "") == module.__name__


def _details(path: str, thing: Any) -> Iterator[str]:
    """The arguments of what can be called, and the attributes of classes that programs hold."""
    if not callable(thing) or (isinstance(thing, type) and issubclass(thing, BaseException)):
        return
    if isinstance(thing, EnumType):
        yield from (f"attribute {path}.{name}" for name in thing.__members__)
        yield from (f"{kind} {path}({name})" for kind, name in _ENUM_CALL)
    else:
        yield from _arguments(path, thing)
    if not isinstance(thing, type) or not path.removeprefix("django_outbox.").startswith(
        _OPEN_CLASSES
    ):
        return
    for name in dir(thing):
        homes = [home.__module__ for home in thing.__mro__ if name in vars(home)]
        if (
            name[0] != "_"
            and name not in _ADDED_BY_DJANGO
            and homes
            and homes[0].startswith("django_outbox")
        ):
            yield f"attribute {path}.{name}"
            if inspect.isfunction(getattr(thing, name)):
                yield from _arguments(f"{path}.{name}", getattr(thing, name))


def _arguments(path: str, function: Callable[..., Any]) -> Iterator[str]:
    try:
        parameters = inspect.signature(function).parameters.values()
        # Early releases of Python 3.11 describe an inherited __new__(*args, **kwargs) instead of __init__.
        if isinstance(function, type) and [each.name for each in parameters] == ["args", "kwargs"]:
            parameters = inspect.signature(function.__init__).parameters.values()
    except (TypeError, ValueError):
        return
    for each in parameters:
        if each.name == "self" or each.kind in (each.VAR_KEYWORD, each.VAR_POSITIONAL):
            continue
        yield f"argument {path}({each.name})"
        if each.default is each.empty:
            yield f"required {path}({each.name})"


def _commands() -> Iterator[str]:
    from django.core.management import get_commands, load_command_class

    for name, app in get_commands().items():
        if isinstance(app, str) and app.startswith("django_outbox"):
            yield f"command {name}"
            parser = load_command_class(app, name).create_parser("manage.py", name)
            for action in parser._actions:
                for flag in action.option_strings or [f"<{action.dest}>"]:
                    yield f"flag {name} {flag}"
                if action.choices is not None and not isinstance(action.choices, dict):
                    yield from (f"flag {name} {action.dest}={each}" for each in action.choices)
                if isinstance(action, argparse._SubParsersAction):
                    yield from (f"flag {name} {each}" for each in action.choices)


def _settings() -> Iterator[str]:
    """The keys that stand in the reference, which tests of its own hold against the code."""
    for page, path in (
        ("settings", "reference/settings.md"),
        ("encryption", "reference/encryption.md"),
        ("encryption", "howto/kms.md"),
        ("webhooks", "howto/send-webhooks.md"),
    ):
        text = (ROOT / "docs" / path).read_text(encoding="utf-8")
        for key, default in re.findall(r"^\| `([A-Z_]+)` \|(?:[^|\n]*\| `(\{.*?\})`)?", text, re.M):
            yield f"setting {page} {key}"
            yield from (f"setting {page} {key} {each}" for each in re.findall(r'"(\w+)":', default))


def _documented() -> Iterator[str]:
    """What the reference names, and tests of its own hold against the code."""
    reference = ROOT / "docs" / "reference"
    for page in ("checks.md", "encryption.md"):
        text = (reference / page).read_text(encoding="utf-8")
        yield from (f"check {each}" for each in re.findall(r"django_outbox\w*\.[EWI]\d{3}", text))
    monitoring = (reference / "monitoring.md").read_text(encoding="utf-8")
    metric = r"^\| `(django_outbox_\w+)` \| (\w+) \|([^|]*)\|"
    for name, kind, labels in re.findall(metric, monitoring, re.M):
        yield f"metric {name} {kind}"
        yield from (f"metric {name} label {each}" for each in re.findall(r"`(\w+)`", labels))
    signals = (reference / "signals.md").read_text(encoding="utf-8")
    for signal, arguments in re.findall(r"^\| `(\w+)` \| [^|]+ \| ([^|]+) \|$", signals, re.M):
        yield from (f"signal {signal}({each})" for each in re.findall(r"`(\w+)`", arguments))
    logs = monitoring.partition("## Log events")[2]
    yield from (f"log event {each}" for each in re.findall(r"^\| `(\w+)` \|", logs, re.M))
    for events in re.findall(r"^\| (?:debug|info|warning|error) \| (.+)", logs, re.M):
        yield from (f"log event {each}" for each in re.findall(r"`(\w+)`", events))


def recorded() -> set[str]:
    lines = RECORDED.read_text(encoding="utf-8").splitlines()
    return set(lines)


@pytest.fixture(scope="module")
def offered() -> set[str]:
    return surface()


def test_everything_that_was_released_is_still_offered(offered: set[str], settings) -> None:
    released = {line for line in recorded() if not line.startswith("required ")}
    # The option --database offers only the aliases whose servers answer.
    absent = tuple(f" database={it}" for it in {"postgresql", "mysql"} - settings.DATABASES.keys())
    assert {line for line in released - offered if not line.endswith(absent)} == set()


def test_no_released_call_needs_another_argument(offered: set[str]) -> None:
    released = recorded()
    known = {line.partition(" ")[2].partition("(")[0] for line in released}
    added = {line for line in offered - released if line.startswith("required ")}
    assert {line for line in added if line.partition(" ")[2].partition("(")[0] in known} == set()


if __name__ == "__main__":
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.settings")
    django.setup()
    known = RECORDED.read_text(encoding="utf-8").splitlines()
    RECORDED.write_text("\n".join(sorted(surface() | {*known})) + "\n", encoding="utf-8")
