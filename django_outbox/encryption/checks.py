"""System checks: keys, models and admin classes, before anything is read or written.

Each asks for the columns that hold sealed values, and says what one of them lacks. Ids are never used
again; each has its line in docs/reference/checks.md.
"""

from __future__ import annotations

import stat
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from django import db
from django.apps import apps
from django.core import checks
from django.core.checks import CheckMessage
from django.db import DatabaseError, connections, router, transaction
from django.db.models import NOT_PROVIDED, CharField, Model, Q, TextField

from django_outbox.encryption import compat, conf, crypto, fingerprints, normalisers, rotation
from django_outbox.encryption.blind_index import BlindIndexField
from django_outbox.encryption.exceptions import EncryptionError, KeyringError
from django_outbox.encryption.fields import EncryptedField, encrypted_fields
from django_outbox.encryption.key_report import find_unreadable
from django_outbox.encryption.keyrings import Keyring, KeyState
from django_outbox.encryption.providers import FileKeys, load_topic_keys
from django_outbox.encryption.queries import encrypted_field_at, label_of
from django_outbox.encryption.rotation import FieldSource


def register() -> None:
    """Called once, when the app is ready."""
    checks.register(check_keyrings, checks.Tags.security)
    checks.register(check_fingerprints, checks.Tags.database)
    checks.register(check_models, checks.Tags.models)
    checks.register(check_stored, checks.Tags.database)
    checks.register(check_admin, checks.Tags.admin)


def _message(number: str, text: str, hint: str, about: Any = None) -> CheckMessage:
    """An error, or a warning where the number begins with W."""
    kind = checks.Warning if number.startswith("W") else checks.Error
    return kind(text, hint=hint, obj=about, id=f"django_outbox_encryption.{number}")


# The settings, the keyrings, and their keys against what the databases know of them.

#: What is wrong with a ring, by the cause of its ``KeyringError``.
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
_GENERATE = "Make one with: manage.py outbox_keys generate"


def check_keyrings(app_configs: Any = None, **kwargs: Any) -> list[CheckMessage]:
    """The settings, and the rings that can be looked at without a network."""
    if problems := conf.settings_problems():
        return [_message("E001", problem, hint) for problem, hint in problems]
    found: list[CheckMessage] = []
    rings: list[Keyring] = []
    settings = conf.encryption_settings()
    for provider in (*settings.providers.values(), *settings.topic_providers.values()):
        if isinstance(provider, FileKeys) and _is_open_to_all(provider):
            text = f"{provider.path} holds keys, and everybody on this machine may open it."
            found.append(_message("W003", text, f"chmod 600 {provider.path}"))
    for name, provider in settings.providers.items():
        if provider.local:
            found += _check_ring(name, rings)
    found += _check_topic_keys(local=True)
    columns = [column for model in apps.get_models() for column in model._meta.local_fields]
    for name, kind in ((conf.DEFAULT, EncryptedField), (conf.INDEX, BlindIndexField)):
        if name not in settings.providers and any(isinstance(each, kind) for each in columns):
            text = f'OUTBOX_ENCRYPTION["KEYRINGS"]["{name}"] is not set, but models need it.'
            hint = f"{_GENERATE}. Without it nothing can be sealed, opened or looked up."
            found.append(_message("W001", text, hint))
    for context in sorted(settings.allow_plaintext):
        text = f'{context} may still hold clear values (OUTBOX_ENCRYPTION["ALLOW_PLAINTEXT"]).'
        hint = "Finish with outbox_reencrypt, then take the field out of the list."
        found.append(_message("W004", text, hint))
    return found


def check_fingerprints(
    app_configs: Any = None, databases: Sequence[str] | None = None, **kwargs: Any
) -> list[CheckMessage]:
    """Compare every ring, those of remote providers too, with the fingerprints in the databases.

    Runs only where databases are named: ``check --database default``, ``migrate``.
    """
    if not databases or conf.settings_problems():
        return []
    found: list[CheckMessage] = []
    rings: list[Keyring] = []
    for name, provider in conf.encryption_settings().providers.items():
        messages = _check_ring(name, rings)
        if not provider.local:
            found += messages
    found += _check_topic_keys(local=False)
    for alias in databases:
        # Without a table nothing is known yet, and nothing is sealed.
        with suppress(db.Error):
            found += _check_known_keys(rings, alias)
        found += _check_keys_of_values(rings, alias)
    return found


def _is_open_to_all(provider: FileKeys) -> bool:
    try:
        return bool(provider.path.stat().st_mode & (stat.S_IROTH | stat.S_IWOTH))
    except OSError:
        return False  # Loading the ring reports it.


def _check_ring(name: str, rings: list[Keyring]) -> list[CheckMessage]:
    """Load a ring and add it to those that are right."""
    try:
        ring = conf.load_keyring(name)
        conf.refuse_shared_keys(ring, rings)
    except KeyringError as error:
        if error.cause == "empty":
            hint = (
                "That is right where an image is built; where values are read or written it is not."
            )
            return [_message("W002", f"Keyring {error}", hint)]
        hint = (
            "Until that is right, the ring is not in force. New keys come from: manage.py outbox_keys"
            " generate"
        )
        return [_message(_KEYRING_ERRORS[error.cause], f"Keyring {error}", hint)]
    except EncryptionError as error:
        return [_message("E001", str(error), "See docs/reference/encryption.md.")]
    rings.append(ring)
    return []


def _check_topic_keys(*, local: bool) -> Iterator[CheckMessage]:
    """The keys that other services exported."""
    for topic, provider in conf.encryption_settings().topic_providers.items():
        if provider.local is not local:
            continue
        try:
            load_topic_keys(provider, topic)
        except EncryptionError as error:
            cause = getattr(error, "cause", "form")
            number = "W002" if cause == "empty" else _KEYRING_ERRORS[cause]
            hint = "Until it can be used, personal members of this topic stay sealed here."
            yield _message(number, f"The exported key of {error}", hint)


def _check_known_keys(rings: list[Keyring], alias: str) -> Iterator[CheckMessage]:
    known = fingerprints.known_fingerprints(alias)
    for ring in rings:
        for key in ring:
            row = known.get((ring.name, key.kid))
            error = None if row is None else fingerprints.key_mismatch(row, key, ring)
            if error is not None:
                hint = f"Nothing is written on database {alias!r} under this key until that is put right."
                yield _message("E012", f"Keyring {error}", hint)


def _check_keys_of_values(rings: list[Keyring], alias: str) -> Iterator[CheckMessage]:
    """Values whose key is not in its ring any more, or is another one there."""
    by_name = {ring.name: ring for ring in rings}
    try:
        if not fingerprints.keys_are_missing(rings, alias):
            return
    except db.Error:
        return  # Out of reach: that is for the checks of the database itself.
    for source in rotation.sources():
        try:
            if not rotation.is_on(source, alias):
                continue
            with transaction.atomic(using=alias):
                unreadable = find_unreadable(source, alias, rings)
        except db.Error:
            continue  # Its table or column is made by a migration that is still to come.
        for each in unreadable:
            key = by_name[each.keyring].keys.get(each.kid)
            if key is not None and key.state is KeyState.DISABLED:
                hint = (
                    "That is what disabling it is for. Make it retired where the values are needed."
                )
                yield _message("W005", str(each), hint)
            else:
                option = " --index" if each.keyring == conf.INDEX else ""
                hint = (
                    f"Put the right key back as retired, run outbox_reencrypt{option}, and take it out"
                    " with outbox_keys destroy."
                )
                yield _message("E013", str(each), hint)


# Models: what an encrypted column cannot do is said before the migration.

#: Options of a field that would compare or compute stored values.
_COMPARING = [
    *("unique", "db_index", "primary_key", "db_collation"),
    *("unique_for_date", "unique_for_month", "unique_for_year"),
]


def check_models(app_configs: Any = None, **kwargs: Any) -> list[CheckMessage]:
    """Encrypted fields and blind indexes, model by model."""
    found: list[CheckMessage] = []
    for model in apps.get_models():
        if app_configs is None or apps.get_app_config(model._meta.app_label) in app_configs:
            found += [
                _compares_tokens(field, option)
                for option, names in _comparing_options(model)
                for field in _encrypted(model, names)
            ]
            for column in model._meta.local_fields:
                if isinstance(column, EncryptedField):
                    found += [*_check_field(column), *_check_mongodb(column)]
                elif isinstance(column, BlindIndexField):
                    found += _check_index(column)
                elif _holds_encrypted(column):
                    text = (
                        f"{label_of(column)}: an encrypted field cannot be part of another one; its keys"
                        " would be counted nowhere, and given up while they are in use."
                    )
                    hint = "Use an EncryptedJSONField, which holds lists too."
                    found.append(_message("E029", text, hint, column))
            found += _check_str(model)
    return [*found, *_check_contexts()]


def _holds_encrypted(column: Any) -> bool:
    base = getattr(column, "base_field", None)
    return base is not None and (isinstance(base, EncryptedField) or _holds_encrypted(base))


def _compares_tokens(field: EncryptedField, option: str) -> CheckMessage:
    text = f"{label_of(field)} is encrypted: {option} would compare tokens, and no two are equal."
    hint = "Use a BlindIndexField for uniqueness and look-ups, another field for order."
    return _message("E020", text, hint, field)


def _comparing_options(model: type[Model]) -> Iterator[tuple[str, Iterable[Any]]]:
    """What a model compares, sorts or computes: the option, and the names and expressions in it."""
    meta: Any = model._meta
    latest = meta.get_latest_by or ()
    yield f"{meta.label}.Meta.ordering", meta.ordering or ()
    yield "Meta.get_latest_by", [latest] if isinstance(latest, str) else latest
    for names in meta.unique_together:
        yield "Meta.unique_together", names
    for kind, options in (("index", meta.indexes), ("constraint", meta.constraints)):
        for each in options:
            named = [*getattr(each, "fields", ()), *getattr(each, "expressions", ())]
            named += _compared(getattr(each, "condition", None))
            yield f"{kind} {each.name!r}", named
    for column in meta.local_fields:
        target = getattr(column.remote_field, "field_name", None)
        if column.generated and not isinstance(column, BlindIndexField):
            yield f"the generated column {column.name!r}", [column.expression]
        elif target is not None and isinstance(column.remote_field.model, type):
            yield f"the foreign key {column.name!r}", [f"{column.name}__{target}"]


def _compared(condition: Any) -> Iterator[str]:
    """The look-ups of a condition that ask more than whether a field is NULL."""
    for child in condition.children if isinstance(condition, Q) else ():
        if isinstance(child, Q):
            yield from _compared(child)
        elif isinstance(child, tuple) and not child[0].endswith("__isnull"):
            yield child[0]


def _encrypted(model: type[Model], items: Iterable[Any]) -> list[EncryptedField]:
    """The encrypted fields that names, and expressions with names in them, speak of."""
    names: dict[str, None] = {}
    for each in items:
        # Of a filter in the admin, or an exclusion constraint, the second part is how it compares.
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
        if getattr(field, option, None) and not (option == "unique" and field.primary_key):
            yield _compares_tokens(field, f"{option}=…")
    if field.db_default is not NOT_PROVIDED:
        text = f"{label_of(field)}: db_default would be written by the database in clear."
        yield _message("E021", text, "Use default=…, which Python seals.", field)


def _check_mongodb(field: EncryptedField) -> Iterator[CheckMessage]:
    """What cannot be done on MongoDB."""
    label = label_of(field)
    # Where nobody has imported the backend's models, no model is one of them.
    embedded = getattr(sys.modules.get("django_mongodb_backend.models"), "EmbeddedModel", ())
    if issubclass(field.model, embedded):
        text = (
            f"{label} is encrypted inside of an embedded model: its keys would be counted nowhere, and"
            " given up while they are in use."
        )
        hint = "Move it to the model that has the collection, or use an EncryptedJSONField there."
        yield _message("E033", text, hint, field)
        return
    alias = router.db_for_write(field.model)
    if alias not in connections.settings or connections[alias].vendor != "mongodb":
        return
    if not apps.is_installed("django_outbox.mongodb"):
        text = f"{label} is encrypted and written to MongoDB ({alias!r}): nobody keeps its fingerprints and tags."
        hint = "Add 'django_outbox.mongodb' to INSTALLED_APPS, and run migrate."
        yield _message("E033", text, hint, field)
    is_text = isinstance(field, CharField | TextField)
    if not is_text and not conf.settings_problems() and conf.allows_plaintext(field.seal_context):
        text = f"{label} cannot be sealed in its place: no migration turns its values into text on MongoDB."
        hint = "Take it out of ALLOW_PLAINTEXT. Add an encrypted field beside the clear one, and copy the values."
        yield _message("E033", text, hint, field)


def _check_index(index: BlindIndexField) -> Iterator[CheckMessage]:
    label, siblings = label_of(index), index.model._meta.local_fields
    source = next((field for field in siblings if field.name == index.source_name), None)
    if not isinstance(source, EncryptedField):
        text = f"{label}: {index.source_name!r} is no encrypted field of the same model."
        yield _message("E023", text, "A BlindIndexField stands beside the field it indexes.", index)
        return
    if not source.can_be_indexed:
        text = f"{label}: values of {type(source).__name__} cannot have a blind index."
        hint = "Two values can be told apart by counting; JSON and bytes have no one spelling."
        yield _message("E024", text, hint, index)
    first = source.blind_index
    if first is not None and first is not index:
        text = (
            f"{label}: {first.name!r} indexes {source.name!r} already, and a stored value"
            " holds one tag."
        )
        yield _message("E025", text, "Keep one of them.", index)
    if any(index.name in names for names in index.model._meta.unique_together):
        text = (
            f"{label}: Meta.unique_together names it, but Django compares the tag that was read, not"
            " that of the new value."
        )
        yield _message("E028", text, "Use a UniqueConstraint over the same fields.", index)
    for name in normalisers.unknown(index.normalisers):
        text = f"{label}: {name.removesuffix('@1')!r} is no normaliser."
        yield _message("E026", text, f"There are: {', '.join(normalisers.NAMES)}.", index)


def _check_str(model: type[Model]) -> Iterator[CheckMessage]:
    # The names that the function's own code uses: calling it could do anything.
    names = getattr(getattr(model.__str__, "__code__", None), "co_names", ())
    if "get_username" in names:  # the __str__ of Django's user models
        names = (*names, getattr(model, "USERNAME_FIELD", ""))
    for field in model._meta.concrete_fields:
        if isinstance(field, EncryptedField) and field.name in names:
            text = f"{model._meta.label}.__str__ tells {field.name!r}, which is encrypted."
            hint = (
                "The admin writes that text into its log table, in clear, and so do logs and exception"
                " pages. Tell the primary key instead."
            )
            yield _message("W020", text, hint, model)


def _check_contexts() -> Iterator[CheckMessage]:
    by_context: dict[str, list[EncryptedField]] = defaultdict(list)
    for field in encrypted_fields():
        by_context[field.seal_context].append(field)
    for context, fields in by_context.items():
        if len(fields) > 1:
            text = (
                f"{', '.join(map(label_of, fields))} have the same context {context!r}: a value of one"
                " would open in the other."
            )
            hint = (
                "Give one of them a context of its own: context=…, or context={'app.model': …} on a"
                " field that they share through an abstract parent or a history table."
            )
            yield _message("E022", text, hint, fields[-1])
    if conf.settings_problems():
        return  # Reported by the check of the settings.
    known = {context.lower() for context in by_context}
    settings = conf.encryption_settings()
    for setting, contexts in (
        ("ALLOW_PLAINTEXT", settings.allow_plaintext),
        ("ALLOW_FOREIGN_TOKENS", settings.allow_foreign_tokens),
    ):
        for context in sorted(contexts - known):
            text = f'OUTBOX_ENCRYPTION["{setting}"]: {context!r} is not an encrypted field.'
            yield _message("E027", text, "Name fields by their context, usually app.model.field.")


# Stored values: the contexts that they are sealed for, and the normalisers of their tags.


def check_stored(
    app_configs: Any = None, databases: Sequence[str] | None = None, **kwargs: Any
) -> list[CheckMessage]:
    """Contexts and normalisers against the migrations, and against values of these databases.

    Runs only where databases are named: ``check --database default``, ``migrate``.
    """
    fields = list(encrypted_fields())
    if not databases or not fields or conf.settings_problems():
        return []
    # Imported here: no other process needs the machinery of migrations.
    from django.db.migrations.loader import MigrationLoader

    loader = MigrationLoader(None, ignore_no_migrations=True)
    planned = loader.project_state()
    sealed_for = _recorded_contexts(partial(_field_in, planned))
    known = {field.seal_context for field in _fields_in(loader.disk_migrations.values())}
    found: list[CheckMessage] = []
    for alias in databases:
        # No database, no table or column yet, no keys: other checks and commands say so.
        with suppress(DatabaseError):
            applied = MigrationLoader(connections[alias], ignore_no_migrations=True)
            done = applied.graph.nodes.keys() & applied.applied_migrations.keys()
            # The last ones alone: Django collects the ancestors of each node that it is given.
            children = {node: applied.graph.node_map[node].children for node in done}
            last = [node for node in done if not any(c.key in done for c in children[node])]
            state = applied.project_state(last) if last else None
            sealed_for |= _recorded_contexts(partial(_field_before_move, state, planned))
            for field in fields:
                source = FieldSource(field)
                with suppress(DatabaseError, EncryptionError), transaction.atomic(using=alias):
                    context = _context_of_values(source, alias, known)
                    if context is not None:
                        sealed_for[field] = context
                    elif field.blind_index is not None:
                        found += _check_tags(field.blind_index, source, alias, state)
    return [*_wrong_contexts(sealed_for), *found]


def check_recorded_contexts(recorded: Callable[[EncryptedField], Any]) -> list[CheckMessage]:
    """Contexts against the migrations. ``recorded`` finds what those have in the place of a field."""
    return list(_wrong_contexts(_recorded_contexts(recorded)))


def _recorded_contexts(recorded: Callable[[EncryptedField], Any]) -> dict[EncryptedField, str]:
    """Fields that do not name their context, and have another one in the migrations."""
    found = {}
    for field in encrypted_fields():
        before = None if field.has_given_context else recorded(field)
        if isinstance(before, EncryptedField) and before.seal_context != field.seal_context:
            found[field] = before.seal_context
    return found


def _field_in(state: Any, field: Any) -> Any:
    """The model's field as it is in a state of the migrations, if it is there."""
    meta = field.model._meta
    model = None if state is None else state.models.get((meta.app_label, meta.model_name))
    return None if model is None else model.fields.get(field.name)


def _field_before_move(applied: Any, planned: Any, field: Any) -> Any:
    """The field of a model that pending migrations move out of another app: its table may not be renamed yet."""
    if applied is None or _field_in(applied, field) is not None:
        return None
    for key, model in applied.models.items():
        if key not in planned.models and key[1] == field.model._meta.model_name:
            return model.fields.get(field.name)
    return None


def _fields_in(migrations: Iterable[Any]) -> Iterator[EncryptedField]:
    """Every encrypted field that any migration ever made or altered."""
    pending = [operation for migration in migrations for operation in migration.operations]
    while pending:
        operation = pending.pop()
        pending += getattr(operation, "state_operations", [])
        pending += getattr(operation, "database_operations", [])
        fields = [field for _, field in getattr(operation, "fields", [])]
        for field in [*fields, getattr(operation, "field", None)]:
            if isinstance(field, EncryptedField):
                yield field


def _context_of_values(source: FieldSource, alias: str, known: Iterable[str]) -> str | None:
    """The context for which stored values are sealed, where it is not the field's."""
    ring, own = conf.keyring(), source.field.seal_context
    for raw in filter(crypto.looks_sealed, source.stored(alias, sample=True)):
        for context in (own, *known):
            with suppress(EncryptionError):
                crypto.open_stored(raw, ring, context)
                if context not in (own, source.field.original_context):
                    return context
                break
    return None


def _wrong_contexts(sealed_for: Mapping[EncryptedField, str]) -> Iterator[CheckMessage]:
    # Fields inherited from an abstract parent, or copied to a history table, share one declaration.
    by_line: dict[int, dict[EncryptedField, str]] = defaultdict(dict)
    for field, context in sealed_for.items():
        by_line[field.creation_counter][field] = context
    for line, contexts in by_line.items():
        shared = [f for f in encrypted_fields() if f.creation_counter == line]
        contexts |= {f: f.seal_context for f in shared if f.has_given_context and f not in contexts}
        written = repr(next(iter(contexts.values())))
        if len(shared) > 1:
            named = (
                f'"{f.model._meta.label_lower}": "{context}"' for f, context in contexts.items()
            )
            written = f"{{{', '.join(named)}}}"
        text = (
            f"{', '.join(map(label_of, contexts))}: the stored values are sealed for another context than"
            " the field has, as after a rename. They would not open."
        )
        yield _message("E031", text, f"Write on the field: context={written}", next(iter(contexts)))


def _check_tags(
    index: BlindIndexField, source: FieldSource, alias: str, applied: Any
) -> Iterator[CheckMessage]:
    if normalisers.unknown(index.normalisers):
        return  # Reported by the check of the index.
    before = _field_in(applied, index)
    # While a migration of the normalisers is pending, all values are checked and not a sample.
    changes = isinstance(before, BlindIndexField) and before.normalisers != index.normalisers
    hint = f"Run: manage.py outbox_reencrypt --index {source.name}"
    is_unindexed = False
    for raw in source.stored(alias, sample=not changes):
        if source.has_wrong_tag(raw, alias):
            tag = crypto.parse(raw).tag
            if tag is None:
                is_unindexed = True
            # Where the key of the tag was taken out of its ring, the check of the keys says so.
            elif tag.partition(":")[0] in conf.keyring(conf.INDEX).keys:
                text = (
                    f"{label_of(index)}: the stored values were indexed with other normalisers or another"
                    " key. Look-ups would miss them, and duplicates would pass."
                )
                yield _message("E032", text, hint, index)
                return
    if is_unindexed:
        text = f"{label_of(index)}: there are values that are not indexed yet. Look-ups miss them."
        yield _message("W031", text, hint, index)


# Admin classes: what they would search, filter or sort by tokens.


def check_admin(app_configs: Any = None, **kwargs: Any) -> list[CheckMessage]:
    """Every registered admin class, its inlines left out: they neither search nor sort."""
    if not apps.is_installed("django.contrib.admin"):
        return []
    return [
        message
        for admin in compat.registered_admins()
        if app_configs is None or admin.opts.app_config in app_configs
        for message in _check_admin_class(admin)
    ]


def _check_admin_class(admin: Any) -> Iterator[CheckMessage]:
    name = type(admin).__name__
    for option in ("search_fields", "list_filter", "ordering", "date_hierarchy"):
        named = getattr(admin, option, None) or ()
        for field in _encrypted(admin.model, [named] if isinstance(named, str) else named):
            hint = "Use the field's BlindIndexField, or leave it out."
            if option == "search_fields":
                hint = (
                    "Use django_outbox.encryption.admin.BlindSearchMixin with blind_search_fields."
                )
            text = f"{name}.{option} names {field.name!r}, which is encrypted."
            yield _message("E030", text, hint, type(admin))
    sortable = admin.list_display if admin.sortable_by is None else admin.sortable_by
    for field in _encrypted(admin.model, sortable):
        text = (
            f"{name}: the list can be sorted by {field.name!r}, which is encrypted; the click has no"
            " effect."
        )
        hint = "Leave the field out of sortable_by (or list_display)."
        yield _message("W030", text, hint, type(admin))
