"""System checks for keyrings, models with encrypted fields, and their admin classes.

Each check id is listed in docs/reference/checks.md. Never reuse an id for another problem.
"""

from __future__ import annotations

import stat
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any

from django import db
from django.apps import apps
from django.core import checks
from django.core.checks import CheckMessage
from django.core.exceptions import FieldError, ImproperlyConfigured
from django.db import connections, router, transaction
from django.db.models import (
    NOT_PROVIDED,
    CharField,
    DateField,
    DateTimeField,
    Model,
    Q,
    TextField,
    UniqueConstraint,
)

from django_outbox.encryption import compat, conf, normalisers, rotation
from django_outbox.encryption.blind_index import BlindIndexField
from django_outbox.encryption.exceptions import EncryptionError, KeyringError
from django_outbox.encryption.fields import EncryptedField, encrypted_fields
from django_outbox.encryption.guards.queries import encrypted_field_at, label_of
from django_outbox.encryption.guards.uniqueness import may_keep_unique_index
from django_outbox.encryption.keys import fingerprints
from django_outbox.encryption.keys.keyrings import Key, Keyring, KeyState
from django_outbox.encryption.keys.persons import LOAD_NEWEST_DUMP
from django_outbox.encryption.keys.report import find_unreadable, unreadable
from django_outbox.encryption.other_packages.event_tables import is_filled_by_trigger
from django_outbox.encryption.providers import FileKeys, load_topic_keys
from django_outbox.encryption.scanning.locations import Location, tenants_to_check
from django_outbox.encryption.scanning.survey import tables_of
from django_outbox.encryption.search import searched_fields
from django_outbox.encryption.search_box import index_at
from django_outbox.foundation.orm.databases import uses_sql


def finding(number: str, text: str, hint: str, about: Any = None) -> CheckMessage:
    """Build a system check message: a warning if ``number`` begins with W, or else an error."""
    kind = checks.Warning if number.startswith("W") else checks.Error
    return kind(text, hint=hint, obj=about, id=f"django_outbox_encryption.{number}")


# Checks of the settings and keyrings, and of the keys against their recorded fingerprints.

#: The check id for each ``cause`` of a ``KeyringError``.
_KEYRING_ERRORS = {
    "form": "E002",
    "length": "E003",
    "same-kid": "E004",
    "same-key": "E005",
    "shared": "E006",
    "weak": "E007",
    "secret-key": "E008",
    "no-primary": "E009",
    "primaries": "E010",
    "unreachable": "E011",
}
#: The causes for which a key must be replaced. For the others, only the keyring's text is wrong.
_NEED_NEW_KEY = {"same-key", "shared", "weak", "secret-key"}
_GENERATE = "Generate a key with: manage.py outbox_keys generate"


def check_keyrings(app_configs: Any = None, **kwargs: Any) -> list[CheckMessage]:
    """Check the settings, and the keyrings that can be loaded without using the network."""
    if problems := conf.settings_problems():
        return [finding("E001", problem, hint) for problem, hint in problems]
    found: list[CheckMessage] = []
    rings: list[Keyring] = []
    settings = conf.encryption_settings()
    for provider in (*settings.providers.values(), *settings.topic_providers.values()):
        if isinstance(provider, FileKeys) and _is_open_to_all(provider):
            text = (
                f"{provider.path} contains keys, and every user of this machine can read or write"
                " it."
            )
            found.append(finding("W003", text, f"chmod 600 {provider.path}"))
    for name in conf.required_keyrings():
        if getattr(settings.providers[name], "local", False):
            found += _check_ring(name, rings)
    found += _check_topic_keys(local=True)
    for name in _keyrings_of_models():
        if name not in settings.providers:
            text = f'OUTBOX_ENCRYPTION["KEYRINGS"]["{name}"] is not set, but models need it.'
            hint = (
                f"{_GENERATE}. Put it into the variable {conf.VARIABLES[name]}, and set"
                ' OUTBOX_ENCRYPTION["KEYRINGS_FROM_ENV"] to True. Without this keyring, values'
                " cannot be encrypted, decrypted or looked up."
            )
            found.append(finding("W001", text, hint))
    for context in sorted(settings.allow_plaintext):
        text = f'{context} may still contain plaintext (OUTBOX_ENCRYPTION["ALLOW_PLAINTEXT"]).'
        hint = "Run outbox_reencrypt, then remove the field from ALLOW_PLAINTEXT."
        found.append(finding("W004", text, hint))
    return found


def _keyrings_of_models() -> Iterator[str]:
    columns = [column for model in apps.get_models() for column in model._meta.local_fields]
    encrypted = [each for each in columns if isinstance(each, EncryptedField)]
    if encrypted:
        yield conf.DEFAULT
    if any(isinstance(each, BlindIndexField) for each in columns):
        yield conf.INDEX
    if any(each.subject for each in encrypted):
        yield conf.SUBJECTS


def check_fingerprints(databases: Sequence[str] | None = None, **kwargs: Any) -> list[CheckMessage]:
    """Compare every keyring, including remote ones, with the fingerprints in the databases.

    This check runs only with ``check --database`` and ``migrate``.
    """
    if not databases or conf.settings_problems():
        return []
    found: list[CheckMessage] = []
    rings: list[Keyring] = []
    for name, provider in conf.encryption_settings().providers.items():
        messages = _check_ring(name, rings)
        if not getattr(provider, "local", False):
            found += messages
    found += _check_topic_keys(local=False)
    seen: set[Any] = set()
    for location in locations_to_check(databases):
        # If the table of fingerprints does not exist yet, nothing has been encrypted.
        with suppress(db.Error), location.entered():
            found += [m for m in _check_known_keys(rings, location.alias) if m not in found]
        with suppress(db.Error), location.entered():
            found += _check_keys_of_values(rings, location, seen)
    return found


def locations_to_check(databases: Sequence[str]) -> list[Location]:
    """Return each of the databases without a tenant, and with each tenant."""
    try:
        return [Location(alias, tenant) for tenant in tenants_to_check() for alias in databases]
    except ImproperlyConfigured:
        return []  # The check E051 reports a wrong OUTBOX_TENANTS.


def _is_open_to_all(provider: FileKeys) -> bool:
    try:
        return bool(provider.path.stat().st_mode & (stat.S_IROTH | stat.S_IWOTH))
    except OSError:
        return False  # Loading the ring reports it.


def _check_ring(name: str, rings: list[Keyring]) -> list[CheckMessage]:
    """Load a keyring, and return a list with a check message for its first problem.

    If it has no problem, the list is empty and the keyring is appended to ``rings``, so that later
    keyrings can be compared with it.
    """
    try:
        ring = conf.load_keyring(name)
        conf.refuse_shared_keys(ring, rings)
    except KeyringError as error:
        if error.cause == "empty":
            hint = (
                "You can ignore this while building an image. Processes that read or write"
                " encrypted values need the keys."
            )
            return [finding("W002", f"Keyring {error}", hint)]
        hint = "The keyring cannot be used until you fix this."
        if error.cause in _NEED_NEW_KEY:
            hint += " To generate a new key, run: manage.py outbox_keys generate"
        elif error.cause != "unreachable":
            hint += (
                " Keep its keys, because new ones cannot decrypt your data. If you have none yet,"
                " run: manage.py outbox_keys generate"
            )
        return [finding(_KEYRING_ERRORS.get(error.cause, "E002"), f"Keyring {error}", hint)]
    except EncryptionError as error:
        return [finding("E001", str(error), "See docs/reference/encryption.md.")]
    rings.append(ring)
    return []


def _check_topic_keys(*, local: bool) -> Iterator[CheckMessage]:
    """Check the keys in ``TOPIC_KEYS``, which decrypt the events of other services.

    If ``local`` is true, check only the providers that need no network. Otherwise check only the
    providers that do.
    """
    for topic, provider in conf.encryption_settings().topic_providers.items():
        if getattr(provider, "local", False) is not local:
            continue
        try:
            load_topic_keys(provider, topic)
        except EncryptionError as error:
            cause = getattr(error, "cause", "form")
            number = "W002" if cause == "empty" else _KEYRING_ERRORS.get(cause, "E002")
            hint = "Personal fields of this topic cannot be decrypted until you fix this."
            subject = "Topic" if cause == "empty" else "The exported key of"
            yield finding(number, f"{subject} {error}", hint)


def _check_known_keys(rings: list[Keyring], alias: str) -> Iterator[CheckMessage]:
    known = fingerprints.known_fingerprints(alias)
    for ring in rings:
        for key in ring:
            row = known.get((ring.name, key.kid))
            error = None if row is None else fingerprints.key_mismatch(row, key, ring)
            if error is not None:
                hint = (
                    f"Nothing is encrypted with this key on database {alias!r} until you fix this."
                )
                yield finding("E012", f"Keyring {error}", hint)


def _check_keys_of_values(
    rings: list[Keyring], location: Location, seen: set[Any]
) -> Iterator[CheckMessage]:
    """Report stored values whose key is missing from the keyring or has been replaced.

    ``seen`` collects the tables that have been inspected, because tenants may share them.
    """
    alias, where = location.alias, f" ({location})" if location.tenant else ""
    by_name = {ring.name: ring for ring in rings}
    try:
        is_missing = fingerprints.keys_are_missing(rings, alias)
    except db.Error:
        return  # The database is unreachable, which other checks report.
    for source in rotation.sources():
        # Restoring one table or tenant brings back persons' keys under a key that the database has
        # recorded as destroyed, so they are counted even if no key is missing.
        may_be_restored = conf.SUBJECTS in by_name and _holds_persons_keys(source)
        try:
            if not ((is_missing or may_be_restored) and rotation.is_on(source, alias)):
                continue
            if (tables := (source.name, frozenset(tables_of(source, alias)))) in seen:
                continue
            seen.add(tables)
            with transaction.atomic(using=alias):
                if is_missing:
                    found = find_unreadable(source, alias, rings)
                else:
                    found = list(
                        unreadable(source.name, Location(alias), source.census(alias), by_name)
                    )
        except db.Error:
            continue  # A pending migration creates the table or column.
        for each in found:
            key = by_name[each.keyring].keys.get(each.kid)
            if key is not None and key.state is KeyState.DISABLED:
                hint = (
                    "This is expected for a disabled key. If you need the values, change the"
                    " key's state to retired."
                )
                yield finding("W005", f"{each}{where}", hint)
            else:
                yield finding("E013", f"{each}{where}", _hint_for_missing_key(each.keyring, key))


def _holds_persons_keys(source: rotation.Source) -> bool:
    from django_outbox.encryption.erasure.rotation import SubjectKeySource  # It is optional.

    return isinstance(source, SubjectKeySource)


def _hint_for_missing_key(ring: str, key: Key | None) -> str:
    option = " --index" if ring == conf.INDEX else ""
    reencrypt = f"run outbox_reencrypt{option}, and then remove the key with outbox_keys destroy."
    is_destroyed = key is not None and key.state is KeyState.DESTROYED
    if ring == conf.SUBJECTS:
        otherwise = f"\nIf the key was never destroyed, list it as retired instead, {reencrypt}"
        return LOAD_NEWEST_DUMP + ("" if is_destroyed else otherwise)
    if not is_destroyed:
        return f"Put the original key back into the keyring as retired, {reencrypt}"
    if ring == conf.INDEX:
        return "Recompute the blind indexes: manage.py outbox_reencrypt --index"
    return (
        "These values are older than the destruction of their key. Restore a newer backup, or"
        " delete or overwrite them."
    )


# Checks of models, which report unsupported uses of an encrypted field before migrating.

#: Field options that make the database compare stored values, which is meaningless for ciphertext.
_COMPARING = [
    *("unique", "db_index", "primary_key", "db_collation"),
    *("unique_for_date", "unique_for_month", "unique_for_year"),
]


def check_models(app_configs: Any = None, **kwargs: Any) -> list[CheckMessage]:
    """Check the encrypted fields and blind indexes of every model."""
    found: list[CheckMessage] = []
    for model in apps.get_models():
        if app_configs is None or apps.get_app_config(model._meta.app_label) in app_configs:
            found += [
                _compares_tokens(field, option)
                for option, names in _comparing_options(model)
                for field in _encrypted(model, names)
            ]
            found += _check_conditions(model)
            for column in model._meta.local_fields:
                if isinstance(column, EncryptedField):
                    found += [*_check_field(column), *_check_mongodb(column)]
                elif isinstance(column, BlindIndexField):
                    found += _check_index(column)
                elif _holds_encrypted(column):
                    text = (
                        f"{label_of(column)}: an encrypted field cannot be nested in another"
                        " field. Its values would not be counted, so a key that they need"
                        " could be destroyed."
                    )
                    hint = "Use an EncryptedJSONField, which can also store lists."
                    found.append(finding("E029", text, hint, column))
    return [*found, *_check_contexts()]


def _holds_encrypted(column: Any) -> bool:
    base = getattr(column, "base_field", None)
    return base is not None and (isinstance(base, EncryptedField) or _holds_encrypted(base))


def _compares_tokens(field: EncryptedField, option: str) -> CheckMessage:
    text = (
        f"{label_of(field)} is encrypted: {option} would compare ciphertext, which differs even"
        " for equal values."
    )
    hint = "Use a BlindIndexField for uniqueness and lookups, and another field for ordering."
    if option.startswith("db_index") and hasattr(field.model, "instance_type"):
        # django-simple-history indexes its copy of a field that stays unique during a conversion.
        hint = f'Pass no_db_index=["{field.name}"] to HistoricalRecords().'
    return finding("E020", text, hint, field)


def _comparing_options(model: type[Model]) -> Iterator[tuple[str, Iterable[Any]]]:
    """Yield (description, field names or expressions) for each model option that compares values.

    Examples are ``Meta.ordering``, indexes and constraints. They do not work on encrypted fields.
    """
    meta: Any = model._meta
    latest = meta.get_latest_by or ()
    yield f"{meta.label}.Meta.ordering", meta.ordering or ()
    yield "Meta.get_latest_by", [latest] if isinstance(latest, str) else latest
    for names in meta.unique_together:
        yield "Meta.unique_together", names
    for kind, options in (("index", meta.indexes), ("constraint", meta.constraints)):
        for each in options:
            named = [*getattr(each, "fields", ()), *getattr(each, "expressions", ())]
            yield f"{kind} {each.name!r}", named
    for column in meta.local_fields:
        target = getattr(column.remote_field, "field_name", None)
        if column.generated and not isinstance(column, BlindIndexField):
            yield f"the generated column {column.name!r}", [column.expression]
        elif target is not None and isinstance(column.remote_field.model, type):
            yield f"the foreign key {column.name!r}", [f"{column.name}__{target}"]


def _check_conditions(model: type[Model]) -> Iterator[CheckMessage]:
    """Report indexes and constraints whose condition compares the value of an encrypted field."""
    for kind, options in (("index", model._meta.indexes), ("constraint", model._meta.constraints)):
        for each in options:
            for field in _encrypted(model, _compared(getattr(each, "condition", None))):
                message = _compares_tokens(field, f"{kind} {each.name!r}")
                message.hint = (
                    f"A condition can test only whether {field.name} is None. Check other rules"
                    " with a validator."
                )
                if isinstance(each, UniqueConstraint):
                    message.hint = (
                        f"A condition can test only whether {field.name} is None. For"
                        ' "unique unless blank", remove the condition, and either give the field'
                        " null=True and store None for blank values, or make a named index unique,"
                        f' which skips blank values: BlindIndexField("{field.name}",'
                        ' index_name="filled", unique=True).'
                    )
                yield message


def _compared(condition: Any) -> Iterator[str]:
    """Yield the lookup paths in a ``Q`` object, except tests for NULL, which compare no value."""
    for child in condition.children if isinstance(condition, Q) else ():
        if isinstance(child, Q):
            yield from _compared(child)
        elif isinstance(child, tuple) and not (child[0].endswith("__isnull") or child[1] is None):
            yield child[0]


def _encrypted(model: type[Model], items: Iterable[Any]) -> list[EncryptedField]:
    """Return the encrypted fields that these names and expressions refer to."""
    names: dict[str, None] = {}
    for each in items:
        # In an admin filter or an exclusion constraint, only the first item of a pair is a field.
        item = each[0] if isinstance(each, (list, tuple)) else each
        for node in item.flatten() if hasattr(item, "flatten") else [item]:
            name = node if isinstance(node, str) else getattr(node, "name", None)
            if isinstance(name, str):
                names[name.lstrip("-+^=@")] = None
    fields = (encrypted_field_at(model, name) for name in names)
    return [field for field in fields if field is not None]


def _check_field(field: EncryptedField) -> Iterator[CheckMessage]:
    for option in _COMPARING:
        # A primary key is unique too, and is reported once.
        if option == "unique" and (field.primary_key or may_keep_unique_index(field)):
            continue
        if getattr(field, option, None):
            yield _compares_tokens(field, f"{option}=…")
    if field.db_default is not NOT_PROVIDED:
        text = f"{label_of(field)}: the database would write db_default in plaintext."
        hint = (
            "Use default=… instead, which is encrypted in Python. If the column is in use, first"
            " deploy code that has both, because code with only db_default leaves the value out"
            " of its inserts."
        )
        yield finding("E021", text, hint, field)
    yield from _check_conversions(field)


def _check_conversions(field: EncryptedField) -> Iterator[CheckMessage]:
    """Report conversions of a custom field class that an encrypted field never calls.

    Calling them would change the tags of the values that are already stored.
    """
    classes = type(field).__mro__
    # EncryptedField does not call super() in its database methods.
    hidden = classes[classes.index(EncryptedField) :]
    for method, among, replacement in (
        ("get_prep_value", classes, "to_plaintext"),
        ("get_db_prep_value", hidden, "to_plaintext"),
        ("get_db_prep_save", hidden, "to_plaintext"),
        ("from_db_value", hidden, "from_plaintext"),
    ):
        if (owner := _custom_class(among, method)) and not _custom_class(classes, replacement):
            text = f"{label_of(field)} is encrypted, so {owner.__name__}.{method}() is not called."
            hint = (
                f"Do the conversion in {replacement}() of the field's class. If none is needed, let it"
                " only call super(). See “Custom fields” in docs/howto/other-packages.md, which also"
                " covers the values that are stored."
            )
            yield finding("E295", text, hint, field)


def _custom_class(classes: Iterable[type], method: str) -> type | None:
    """Return the first class that defines the method, apart from Django's and this package's."""
    for each in classes:
        if method in vars(each) and not each.__module__.startswith(("django.", "django_outbox.")):
            return each
    return None


def _check_mongodb(field: EncryptedField) -> Iterator[CheckMessage]:
    """Report uses of an encrypted field that MongoDB does not support."""
    label = label_of(field)
    # If the backend's models have not been imported, no model can be an embedded model.
    embedded = getattr(sys.modules.get("django_mongodb_backend.models"), "EmbeddedModel", ())
    if issubclass(field.model, embedded):
        text = (
            f"{label} is an encrypted field of an embedded model. Its values would not be"
            " counted, so a key that they need could be destroyed."
        )
        hint = "Move it to the model that has the collection, or use an EncryptedJSONField there."
        yield finding("E033", text, hint, field)
        return
    alias = router.db_for_write(field.model)
    if alias not in connections.settings or uses_sql(connections[alias]):
        return
    if not apps.is_installed("django_outbox.mongodb"):
        text = (
            f"{label} is encrypted and written to MongoDB ({alias!r}), but the app that maintains"
            " key fingerprints and blind indexes on MongoDB is not installed."
        )
        hint = "Add 'django_outbox.mongodb' to INSTALLED_APPS, and run migrate."
        yield finding("E033", text, hint, field)
    is_text = isinstance(field, CharField | TextField)
    if not is_text and not conf.settings_problems() and conf.allows_plaintext(field.seal_context):
        text = (
            f"{label} cannot be encrypted in place, because migrations do not convert its values"
            " to text on MongoDB."
        )
        hint = (
            "Remove the field from ALLOW_PLAINTEXT. Add an encrypted field next to the plaintext"
            " field, and copy the values."
        )
        yield finding("E033", text, hint, field)


def _check_index(index: BlindIndexField) -> Iterator[CheckMessage]:
    label, siblings = label_of(index), index.model._meta.local_fields
    source = next((field for field in siblings if field.name == index.source_name), None)
    if not isinstance(source, EncryptedField):
        text = f"{label}: {index.source_name!r} is not an encrypted field of the same model."
        hint = "Define the BlindIndexField on the model that has the encrypted field."
        # These attributes mark the models of django-pghistory and django-simple-history.
        if hasattr(index.model, "pgh_tracked_model") or hasattr(index.model, "instance_type"):
            hint = (
                f"If the history leaves out {index.source_name!r}, exclude {index.name!r} from the"
                " history too."
            )
        yield finding("E023", text, hint, index)
        return
    if not source.can_be_indexed:
        text = f"{label}: values of {type(source).__name__} cannot have a blind index."
        hint = (
            "Remove the blind index. It would reveal booleans by their frequency, and JSON and"
            " bytes have no canonical text form."
        )
        yield finding("E024", text, hint, index)
    first = source.blind_indexes[index.index_name]
    if first is not index:
        text = f"{label}: {first.name!r} already indexes {source.name!r} under the name {index.index_name!r}."
        hint = "Give each further blind index of a field its own index_name, or remove it."
        yield finding("E025", text, hint, index)
    yield from check_part(index)
    if any(index.name in names for names in index.model._meta.unique_together):
        text = (
            f"{label} is in Meta.unique_together, but Django would validate the tag of the"
            " stored value instead of the tag of the new value."
        )
        yield finding("E028", text, "Use a UniqueConstraint over the same fields.", index)
    for name in normalisers.unknown(index.normalisers):
        text = f"{label}: {name.removesuffix('@1')!r} is not a known normaliser."
        yield finding("E026", text, f"The normalisers are: {', '.join(normalisers.NAMES)}.", index)


def check_part(index: BlindIndexField) -> Iterator[CheckMessage]:
    is_date = isinstance(index.source, DateField) and not isinstance(index.source, DateTimeField)
    if index.part.kind == "year" and not is_date:
        text = f'{label_of(index)}: the part "year" needs an EncryptedDateField.'
        yield finding("E034", text, "Use another part, or your own function.", index)
    if index.part.kind == "function":
        try:
            index.part.function()
        except (ImportError, ValueError) as error:
            text = f"{label_of(index)}: the function of its part cannot be imported: {error}"
            yield finding("E034", text, 'Write the part as "package.module.function@1".', index)


def _check_contexts() -> Iterator[CheckMessage]:
    by_context: dict[str, list[EncryptedField]] = defaultdict(list)
    for field in encrypted_fields():
        if not is_filled_by_trigger(field):  # It needs the context of the field that it copies.
            by_context[field.seal_context].append(field)
    for context, fields in by_context.items():
        # An unmanaged model, such as a view, needs the context of the column that it shows.
        managed = [each for each in fields if each.model._meta.managed]
        if len(managed) > 1 or len({each.model for each in fields}) < len(fields):
            text = (
                f"{', '.join(map(label_of, fields))} have the same context {context!r}, so a"
                " value copied from one field could be decrypted in the other."
            )
            hint = (
                "Give one of them a context of its own: context=…, or context={'app.model': …} on a"
                " field that they share through an abstract parent or a history table."
            )
            yield finding("E022", text, hint, fields[-1])
    if conf.settings_problems():
        return  # Reported by the check of the settings.
    known = {context.lower() for context in by_context}
    settings = conf.encryption_settings()
    for setting, contexts in (
        ("ALLOW_PLAINTEXT", settings.allow_plaintext),
        ("ALLOW_FOREIGN_TOKENS", settings.allow_foreign_tokens),
    ):
        for context in sorted(contexts - known):
            yield unknown_context(setting, context)


def unknown_context(setting: str, name: str) -> CheckMessage:
    """Return the error for a name in ``setting`` that is not the context of any field."""
    label, _, field_name = name.rpartition(".")
    fields: Iterable[Any] = ()
    with suppress(LookupError, ValueError):
        fields = apps.get_model(label)._meta.fields
    for field in fields:
        # The field was renamed, or is inherited.
        if isinstance(field, EncryptedField) and field.name.lower() == field_name:
            text = f'OUTBOX_ENCRYPTION["{setting}"]: {name!r} is not the context of that field.'
            return finding("E027", text, f"List {field.seal_context!r} instead.")
    text = f'OUTBOX_ENCRYPTION["{setting}"]: {name!r} is not an encrypted field.'
    return finding("E027", text, "Name fields by their context, usually app.model.field.")


# Checks of admin classes that would search, filter or sort by ciphertext.


def check_admin(app_configs: Any = None, **kwargs: Any) -> list[CheckMessage]:
    """Check every registered admin class. Inlines are skipped, as they do not search or sort."""
    if not apps.is_installed("django.contrib.admin"):
        return []
    return [
        message
        for admin in compat.registered_admins()
        if app_configs is None or admin.opts.app_config in app_configs
        for message in _check_admin_class(admin)
    ]


def _tests_only_for_null(model: type[Model], item: Any) -> bool:
    """Return whether the item is an ``EmptyFieldListFilter`` on a field that cannot hold an empty text."""
    from django.contrib.admin import EmptyFieldListFilter

    if not isinstance(item, list | tuple) or item[-1] is not EmptyFieldListFilter:
        return False
    return not any(field.empty_strings_allowed for field in _encrypted(model, [item]))


def _check_admin_class(admin: Any) -> Iterator[CheckMessage]:
    name = type(admin).__name__
    for option in ("search_fields", "list_filter", "ordering", "date_hierarchy"):
        named = getattr(admin, option, None) or ()
        items = [named] if isinstance(named, str) else named
        comparing = [item for item in items if not _tests_only_for_null(admin.model, item)]
        for field in _encrypted(admin.model, comparing):
            hint = "Leave it out."
            if option == "list_filter":
                hint = (
                    "Leave it out, or write a SimpleListFilter. Filtering by a value needs a"
                    " BlindIndexField."
                )
            elif option == "search_fields" and field.can_be_indexed:
                hint = (
                    "Use django_outbox.encryption.admin.BlindSearchMixin with blind_search_fields"
                    " (whole values) or decrypt_search_fields (any part)."
                )
            text = f"{name}.{option} names {field.name!r}, which is encrypted."
            yield finding("E030", text, hint, type(admin))
    if decrypted := getattr(admin, "decrypt_search_fields", ()):
        try:
            searched_fields(admin.model, decrypted)
        except FieldError as error:
            text = f"{name}.decrypt_search_fields is not valid."
            yield finding("E035", text, str(error), type(admin))
    for path in getattr(admin, "blind_search_fields", ()):
        if encrypted_field_at(admin.model, path) and index_at(admin.model, path) is None:
            text = f"{name}.blind_search_fields names {path!r}, which has no blind index."
            hint = "Add a BlindIndexField, correct the index_name, or use decrypt_search_fields."
            yield finding("E037", text, hint, type(admin))
