"""Find out which optional parts a project has configured, without importing those parts."""

from __future__ import annotations

import re
import sys
import warnings
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from django.apps import apps
from django.conf import settings
from django.core import mail
from django.utils.module_loading import import_string, module_has_submodule

from django_outbox.conf import outbox_settings

DEFAULT_MAILER: Final = "default"
#: The settings that ``outbox_mailers`` reads, beside ``OUTBOX``.
MAIL_SETTINGS: Final = ("EMAIL_BACKEND", "MAILERS")
MAIL_BACKENDS: Final = (
    "django_outbox.mail.EmailBackend",
    "django_outbox.mail.backend.EmailBackend",
)
#: Matches a line of source code that calls ``OutboxCelery(`` or ``send_through_outbox(``.
_SET_UP: Final = re.compile(r"^[^#\n]*\b(?:OutboxCelery|send_through_outbox)\(", re.MULTILINE)


def defined_mailers() -> Mapping[str, Any] | None:
    """Return the ``MAILERS`` setting, or None if it is not set or Django is older than 6.1."""
    found = getattr(settings, "MAILERS", None) if hasattr(mail, "mailers") else None
    return found if isinstance(found, Mapping) else None


def outbox_mailers() -> list[str]:
    """Return the aliases of the entries in Django's ``MAILERS`` that use the outbox's e-mail backend.

    Without that setting, ``EMAIL_BACKEND`` counts as the entry ``"default"``. If no entry uses the
    backend, the result is ``["default"]`` if ``OUTBOX["MAIL"]`` is set, and otherwise empty.
    """
    defined = defined_mailers()
    if defined is None:
        # Django 6.1 warns whoever reads this setting, even in a project that sends no mail.
        with warnings.catch_warnings(action="ignore"):
            backend = getattr(settings, "EMAIL_BACKEND", None)
        aliases = [DEFAULT_MAILER] if backend in MAIL_BACKENDS else []
    else:
        aliases = [
            alias
            for alias, config in defined.items()
            if isinstance(config, Mapping) and config.get("BACKEND") in MAIL_BACKENDS
        ]
    outbox = getattr(settings, "OUTBOX", None)
    is_wanted = isinstance(outbox, Mapping) and outbox.get("MAIL") is not None
    return aliases or ([DEFAULT_MAILER] if is_wanted else [])


def has_keyring() -> bool:
    """Return whether the project has a default keyring, without loading it."""
    if not apps.is_installed("django_outbox.encryption"):
        return False
    from django_outbox.encryption.conf import DEFAULT, encryption_settings, settings_problems

    # Invalid settings may name one. The checks report them, and each write raises an error.
    return bool(settings_problems()) or DEFAULT in encryption_settings().providers


def should_encrypt(seal: bool | None) -> bool:
    """Return whether to encrypt the values whose ``SEAL`` option is ``seal``, or None if it is not set.

    Only the settings decide. If the keys cannot be loaded, the write fails and stores no plaintext.
    """
    return has_keyring() if seal is None else seal


def encrypts_stored_answers() -> bool:
    """Return whether idempotent views or ``once_outside()`` must encrypt, even without a keyring."""
    return bool(outbox_settings().seal_responses or outbox_settings().seal_outcomes)


def has_celery_publisher() -> bool:
    """Return whether a publisher sends events to Celery tasks. This does not import Celery."""
    return any("TASKS" in each.options for each in outbox_settings().publishers.values())


def has_events_in_celery() -> bool:
    """Return whether this project sends or receives events through Celery's broker."""
    return has_celery_publisher() or bool(outbox_settings().celery.receive_from)


def uses_celery() -> bool:
    """Return whether the project has loaded Celery, or means to send events or calls to it."""
    is_configured = bool(getattr(settings, "OUTBOX", {}).get("CELERY"))
    is_configured |= has_celery_publisher()
    return "celery" in sys.modules or is_configured or any(unloaded_celery_apps())


def unloaded_celery_apps() -> Iterator[str]:
    """Yield the modules that connect a Celery app to the outbox but have not been imported.

    Only files named ``*celery*.py`` in the packages that contain the settings module are searched,
    except for tests.
    """
    package = str(getattr(settings, "SETTINGS_MODULE", None) or "")
    while package := package.rpartition(".")[0]:
        for folder in getattr(sys.modules.get(package), "__path__", ()):
            for path in sorted(Path(folder).glob("*celery*.py")):
                if path.stem.startswith("test"):
                    continue
                name = f"{package}.{path.stem}"
                with suppress(OSError):
                    if name not in sys.modules and _SET_UP.search(
                        path.read_text("utf-8", "replace")
                    ):
                        yield name


def uses_kafka() -> bool:
    """Return whether a publisher is Kafka's, or a subclass of it."""
    for config in outbox_settings().publishers.values():
        with suppress(ImportError):  # A system check reports it.
            bases = getattr(import_string(config.backend), "__mro__", ())
            if any(each.__module__ == "django_outbox.brokers.kafka.publisher" for each in bases):
                return True
    return False


def uses_debezium() -> bool:
    """Return whether Debezium publishes any route."""
    return any(route.kind == "debezium" for route in outbox_settings().routes.routes)


def uses_topology() -> bool:
    """Return whether ``TOPOLOGY`` or ``RECEIVE_FROM`` may describe queues of RabbitMQ."""
    return bool(outbox_settings().topology or outbox_settings().celery.receive_from)


def uses_schedules() -> bool:
    """Return whether the project may have declared a schedule."""
    return "django_outbox.schedules.registry" in sys.modules


def undiscovered(name: str) -> str:
    """Return the package of the settings if it has a module of this name that is not imported."""
    package = (settings.SETTINGS_MODULE or "").partition(".")[0]
    if apps.is_installed(package) or f"{package}.{name}" in sys.modules:
        return ""
    module = sys.modules.get(package)
    return package if module and module_has_submodule(module, name) else ""
