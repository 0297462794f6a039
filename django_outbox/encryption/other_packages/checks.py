"""System checks for audit packages that copy encrypted values or the keys of persons."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple

from django.apps import apps
from django.conf import settings
from django.contrib.auth import get_user_model
from django.core.checks import CheckMessage
from django.db.models import BooleanField, IntegerField, JSONField, Model
from django.utils.module_loading import import_string

from django_outbox.encryption import compat
from django_outbox.encryption.blind_index import BlindIndexField
from django_outbox.encryption.checks import finding
from django_outbox.encryption.fields import EncryptedField, encrypted_fields
from django_outbox.encryption.guards.queries import encrypted_field_at, label_of
from django_outbox.encryption.models import SubjectKey
from django_outbox.encryption.other_packages.event_tables import is_filled_by_trigger
from django_outbox.encryption.subjects import topic_subjects

_GUIDE = "See docs/howto/other-packages.md."


def check_audit_trails(app_configs: Any = None, **kwargs: Any) -> list[CheckMessage]:
    """Report what the installed audit packages would store outside the encrypted columns."""
    found: list[CheckMessage] = []
    for package in _PACKAGES:
        if apps.is_installed(package.app):
            found += _check_copies(package)
    if apps.is_installed("auditlog"):
        found += _check_actor_email()
    if apps.is_installed("easyaudit"):
        found += _check_logins()
    if apps.is_installed("pghistory"):
        found += _check_append_only()
    return found


# Packages that serialise model instances into a table of their own.


class _Package(NamedTuple):
    app: str
    name: str
    #: Takes a model and some of its fields, and returns the fields that the package stores.
    copied: Callable[[type[Model], list[Any]], list[Any]]
    #: How to keep the project's fields out of the package's table.
    advice: str
    #: How to keep one of our own models out of it. Both texts may refer to ``{label}``.
    exclusion: str


def _check_copies(package: _Package) -> Iterator[CheckMessage]:
    has_subjects = bool(topic_subjects) or any(each.subject for each in encrypted_fields())
    for model in apps.get_models():
        meta = model._meta
        is_keys = has_subjects and issubclass(model, SubjectKey)
        secrets = [
            each
            for each in meta.concrete_fields
            if isinstance(each, EncryptedField | BlindIndexField)
            or (is_keys and each.name == "wrapped")
        ]
        if not (copied := secrets and package.copied(model, secrets)):
            continue
        names = ", ".join(each.name for each in copied)
        text = (
            f"{package.name} copies these fields of {meta.label} into its own table, where they"
            f" are neither encrypted nor erased: {names}."
        )
        if is_keys:
            text = (
                f"{package.name} copies the keys of persons from {meta.label} into its own table,"
                " so an erased person's values could be decrypted again."
            )
        is_ours = model.__module__.startswith("django_outbox.")
        advice = (package.exclusion if is_ours else package.advice).format(label=meta.label)
        hint = f"{advice} Then delete the copies that are already stored. {_GUIDE}"
        yield finding("E107" if is_ours else "E106", text, hint, model)


def _copied_by_auditlog(model: type[Model], fields: list[Any]) -> list[Any]:
    from auditlog.registry import auditlog

    if not auditlog.contains(model):
        return []
    options, serialising = auditlog.get_model_fields(model), auditlog.get_serialize_options(model)
    names = {each.name for each in fields}
    tracked = names.intersection(options["include_fields"] or names) - {*options["exclude_fields"]}
    masked = set(options["mask_fields"]) if _hides_all(options.get("mask_callable")) else set()
    copied = tracked - masked
    if serialising["serialize_data"]:
        default = tracked if serialising["serialize_auditlog_fields_only"] else names
        serialised = serialising["serialize_kwargs"].get("fields", default)
        copied |= {
            each.name
            for each in fields
            if each.serialize
            and each.name in serialised
            and not (each.name in masked and _is_serialised_as_text(each))
        }
    return [each for each in fields if each.name in copied]


def _hides_all(path: str | None) -> bool:
    """Return whether auditlog's mask function hides a whole value. Its default hides only half."""
    path = path or getattr(settings, "AUDITLOG_MASK_CALLABLE", None)
    if path:
        with suppress(Exception):  # The project's function may accept only certain texts.
            mask = import_string(path)
            return bool(mask("1" * 16) == mask("2" * 16))
    return False


def _is_serialised_as_text(field: Any) -> bool:
    """Return whether the field's values are strings in JSON. auditlog masks no other values."""
    return not isinstance(field, BooleanField | IntegerField | JSONField)


def _copied_by_easyaudit(model: type[Model], fields: list[Any]) -> list[Any]:
    from easyaudit import settings as options

    is_listed = issubclass(model, tuple(options.REGISTERED_CLASSES) or Model)
    is_excluded = issubclass(model, tuple(options.UNREGISTERED_CLASSES))
    return fields if options.WATCH_MODEL_EVENTS and is_listed and not is_excluded else []


def _copied_by_reversion(model: type[Model], fields: list[Any]) -> list[Any]:
    names = compat.versioned_fields(model)
    return [each for each in fields if each.serialize and each.name in names]


_PACKAGES = (
    _Package(
        "auditlog",
        "django-auditlog",
        _copied_by_auditlog,
        "Register the model with these fields in exclude_fields, or in mask_fields with"
        ' mask_callable="django_outbox.encryption.mask". With serialize_data, exclude them and'
        " pass serialize_auditlog_fields_only=True. With AUDITLOG_INCLUDE_ALL_MODELS, put these"
        " options into AUDITLOG_INCLUDE_TRACKING_MODELS.",
        'Add "{label}" to AUDITLOG_EXCLUDE_TRACKING_MODELS, or do not register the model.',
    ),
    _Package(
        "easyaudit",
        "django-easy-audit",
        _copied_by_easyaudit,
        'Add "{label}" to DJANGO_EASY_AUDIT_UNREGISTERED_CLASSES_EXTRA, because the package cannot'
        " leave out single fields.",
        'Add "{label}" to DJANGO_EASY_AUDIT_UNREGISTERED_CLASSES_EXTRA.',
    ),
    _Package(
        "reversion",
        "django-reversion",
        _copied_by_reversion,
        "Pass these fields in exclude, or move them to a model that is not registered. Reverting keeps"
        " their current values, but recovering a deleted row cannot bring them back.",
        "Do not register the model.",
    ),
)


# What the packages store about the user who made a change.


def _check_actor_email() -> Iterator[CheckMessage]:
    from auditlog.middleware import AuditlogMiddleware

    field = encrypted_field_at(get_user_model(), "email")
    # In older versions, the log has no address and the middleware has no such method.
    inherited = getattr(AuditlogMiddleware, "get_extra_data", None)
    for path in settings.MIDDLEWARE if field and inherited else ():
        with suppress(ImportError):  # Django reports it when it loads the middleware.
            if getattr(import_string(path), "get_extra_data", None) is inherited:
                text = f"django-auditlog stores {label_of(field)} in plaintext as actor_email."
                hint = (
                    f"Replace {path} with a subclass whose get_extra_data() sets actor_email to"
                    f" None. {_GUIDE}"
                )
                yield finding("E108", text, hint, field)


def _check_logins() -> Iterator[CheckMessage]:
    from easyaudit import settings as options

    user: Any = get_user_model()
    field = encrypted_field_at(user, user.USERNAME_FIELD)
    if field and options.WATCH_AUTH_EVENTS:
        text = f"django-easy-audit stores {label_of(field)} in plaintext for each login."
        yield finding("E108", text, "Set DJANGO_EASY_AUDIT_WATCH_AUTH_EVENTS = False.", field)


# django-pghistory.


def _check_append_only() -> Iterator[CheckMessage]:
    for model in dict.fromkeys(f.model for f in encrypted_fields() if is_filled_by_trigger(f)):
        if any(each.name == "append_only" for each in getattr(model._meta, "triggers", ())):
            text = (
                f"{model._meta.label} is append-only, so erasures and outbox_reencrypt fail when"
                " they update its encrypted fields."
            )
            hint = (
                "Pass append_only=False to pghistory.track(), or exclude the encrypted fields and"
                " their blind indexes."
            )
            yield finding("E109", text, hint, model)
