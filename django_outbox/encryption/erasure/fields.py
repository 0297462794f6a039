"""Supply the person's key when a field with the ``subject`` option is saved.

Django passes a value to a field without its row. The value is therefore wrapped in ``Owned``
together with its instance. The module ``reading`` supplies the key when a value is loaded.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextvars import ContextVar
from copy import copy
from typing import Any

from django.core.exceptions import ValidationError
from django.db import router, transaction
from django.db.models import Model, QuerySet, Value
from django.utils.translation import gettext as _

from django_outbox.encryption import compat, crypto, erased
from django_outbox.encryption.compat import BULK_CREATE_OPTIONS
from django_outbox.encryption.conf import keyring, writes_plaintext
from django_outbox.encryption.crypto import SubjectSecret
from django_outbox.encryption.erasure import ids, outdated, owners, reading
from django_outbox.encryption.erasure import keys as subject_keys
from django_outbox.encryption.erasure.restored_keys import migrate, refuse_restored
from django_outbox.encryption.exceptions import EncryptionSettingsError, InvalidSubject
from django_outbox.encryption.guards.queries import label_of, stored_text
from django_outbox.encryption.keys.persons import active_tenant
from django_outbox.encryption.masking import ERASED_REFUSED, StoredValue, needs_key, set_to
from django_outbox.encryption.models import SubjectKey
from django_outbox.encryption.subjects import (
    Erased,
    Owned,
    Subject,
    is_erased_in_message,
    subject_column,
    subject_fields_of,
)
from django_outbox.foundation.orm.tables import all_rows
from django_outbox.foundation.orm.tenancy import detected


def subject_named(field: Any, identifier: Any) -> Subject | None:
    """Convert a person's id from the field's row to a ``Subject``, or None if the id is empty.

    Raise ``InvalidSubject`` if the id is invalid.
    """
    if identifier is None or identifier == "":
        return None
    try:
        return Subject(field.subject[0], subject_column(field).to_python(identifier))
    except InvalidSubject as error:
        error.place = label_of(field)
        raise


def is_empty(value: Any) -> bool:
    """Return whether the value is empty text or empty bytes, which say nothing about a person."""
    return isinstance(value, str | bytes) and not value


# Writing.


#: For each instance, by its ``id()``, the person's id that was last seen in it, and that person.
type _Persons = dict[int, tuple[Any, Subject | None]]


class _Column:
    """The column with the ids of an encrypted field's persons, during one write."""

    def __init__(self, field: Any, persons: _Persons) -> None:
        self._field = field
        self._persons = persons
        self._attname = subject_column(field).attname
        #: Whether the rows of a deleted person get the id of a placeholder.
        self.has_placeholder = owners.on_delete_of(field) is not None

    def subject(self, instance: Model) -> Subject | None:
        """Return the person who owns the field's value in the instance, or None if no id is set."""
        identifier = getattr(instance, self._attname)
        known = self._persons.get(id(instance))
        if known is None or known[0] is not identifier:
            known = (identifier, subject_named(self._field, identifier))
            self._persons[id(instance)] = known
        return known[1]


class _Write:
    """A cache of per-person keys for one ``save()``, ``bulk_create()`` or ``bulk_update()``.

    With it, a write fetches the keys of all its persons at once.
    """

    def __init__(
        self, fields: Sequence[Any], instances: Sequence[Model], *, raw: bool, upsert: bool = False
    ) -> None:
        self.fields, self.instances, self.raw, self.upsert = fields, instances, raw, upsert
        #: For each database and tenant, the keys of the persons.
        self._secrets: dict[tuple[str, str], dict[Subject, SubjectSecret | None]] = {}
        self._verified: set[str] = set()
        self._persons: dict[tuple[str, str], _Persons] = defaultdict(dict)
        self._columns: dict[int, _Column] = {}

    def column(self, field: Any) -> _Column:
        """Return what this write knows about the column with the ids of the field's persons."""
        column = self._columns.get(id(field))
        if column is None:
            column = self._columns[id(field)] = _Column(field, self._persons[field.subject])
        return column

    def secret(self, subject: Subject, using: str) -> SubjectSecret | None:
        """Return the person's key, or None if they are erased. A missing key is created.

        The first call fetches the keys for all instances that are being saved.
        """
        __traceback_hide__ = True
        place = (using, active_tenant())
        secrets = self._secrets.get(place, {})
        key = secrets.get(subject)
        if key is None and subject not in secrets:
            wanted = {subject, *(() if self._secrets else self._subjects())}
            secrets |= subject_keys.secrets_for_writing(wanted, using)
            self._secrets[place] = secrets
            key = secrets[subject]
        if key is not None and key.key_id not in self._verified:
            refuse_restored(key.key_id)
            self._verified.add(key.key_id)
        return key

    def _subjects(self) -> Iterator[Subject]:
        by_option = defaultdict(list)
        for field in self.fields:
            by_option[field.subject].append((field.attname, self.column(field)))
        for instance in self.instances:
            values = vars(instance)
            for fields in by_option.values():
                for attname, column in fields:
                    if needs_key(values.get(attname)):
                        if subject := column.subject(instance):
                            yield subject
                        break  # The other fields have the same person.


_write: ContextVar[_Write | None] = ContextVar("django_outbox_encryption_write", default=None)


def _current_write() -> _Write:
    return _write.get() or _Write((), (), raw=False)


def text_to_store(field: Any, value: Any, owner: Model | None, connection: Any) -> Any:
    """Encrypt the value with the key of the person whose id is in the instance ``owner``.

    If that id was cleared, use the person whose key encrypts the stored value. Without a person,
    raise ``InvalidSubject``, unless the value is empty, the field's default or unchanged. Raise
    ``SubjectErased`` if the person is erased, or has been since the value was loaded, unless the
    value is empty or is for a history table.
    """
    __traceback_hide__ = True
    owner = owner or _raw_owner(field, value)
    using = connection.alias
    column, subject = None, None
    if owner is not None:
        column = _current_write().column(field)
        subject = column.subject(owner)
    if type(value) is StoredValue and not crypto.is_per_subject(value.raw):
        # A fixture from before the subject was declared must not bring an erased person back.
        if field.is_clear(value.raw, using):
            value = field.read_plaintext(value.raw)
        elif subject is not None:
            value = field.from_plaintext(
                field.decrypt(field.verified_text(value, using), keyring())
            )
    if is_erased_in_message(value) and owner is not None and subject is not None:
        # The row then is what it would be if the message had been handled before the erasure.
        # In another service, the person may not be erased yet.
        is_harmless = not _may_replace_value(field, owner, using)
        if is_harmless or _secret_for(field, subject, using) is None:
            return crypto.ERASED
    if not needs_key(value):
        return field.get_db_prep_value(value, connection)
    if subject is None:
        # Empty and default values are not personal, and migrations write them without an instance.
        is_impersonal = is_empty(value) or value == field.default
        if owner is not None and not (is_impersonal and owner._state.adding):
            subject = owners.former_subject(field, owner, using)
        if subject is None:
            if is_impersonal or (
                owner is not None and owners.is_stored(field, owner, value, using)
            ):
                return field.get_db_prep_value(value, connection)
            raise InvalidSubject(_why_no_subject(field, owner), place=field.seal_context)
    elif owner is not None and column is not None and column.has_placeholder:
        former = owners.former_subject(field, owner, using)
        if former and owners.is_left_to_placeholder(field, former, subject, using):
            subject = former
    key = _secret_for(field, subject, using)
    if key is None:
        if is_empty(value) and writes_plaintext(field.seal_context):
            return field.get_db_prep_value(value, connection)
        # A history table records the deletion of an instance that was loaded before the erasure.
        if is_empty(value) or field.original_context is not None:
            return crypto.ERASED
        raise subject_keys.erased_error(subject, field.seal_context)
    if owner is not None and outdated.is_outdated(field, owner, key) and not is_empty(value):
        if field.original_context is not None:
            return crypto.ERASED
        raise outdated.outdated_error(field)
    plaintext = field.plaintext_of(value)
    if (text := field.clear_text(plaintext, connection)) is not None:
        return text
    tags = field.tags_for(plaintext, using)
    return crypto.seal_for_subject(plaintext, key, field.seal_context, *tags)


def _may_replace_value(field: Any, owner: Model, using: str) -> bool:
    """Return whether saving the instance may overwrite a value of this field that is not erased."""
    write = _write.get()
    if write is None or write.upsert:
        return True
    pk = field.model._meta.pk.value_from_object(owner)
    if pk is None:
        return False
    texts = all_rows(field.model, using).filter(pk=pk).values_list(stored_text(field), flat=True)
    return any(text not in (None, crypto.ERASED) for text in texts)


def _why_no_subject(field: Any, owner: Model | None) -> str:
    if owner is None:
        return (
            "update() and expressions do not say whose key should encrypt the value. Assign the"
            " value to instances, and use save() or bulk_update()."
        )
    name = subject_column(field).name
    return f"the value is encrypted with a person's key, so {name!r} must be set before saving."


def _secret_for(field: Any, subject: Subject, using: str) -> SubjectSecret | None:
    """Return the key with which the field encrypts for this person, or None if they are erased.

    A person who has no key yet gets a new one.
    """
    __traceback_hide__ = True
    hook = detected()
    if hook is not None and hook.is_shared(field.model) and not hook.is_shared(SubjectKey):
        raise EncryptionSettingsError(
            "all tenants share this table, but each has its own table of persons' keys. Make"
            " django_outbox.encryption a shared app only.",
            place=label_of(field),
        )
    return _current_write().secret(subject, using)


def _raw_owner(field: Any, value: Any) -> Model | None:
    """Return the model instance that this value belongs to during a raw save, or else None.

    A raw save, as in ``loaddata``, skips the field's ``pre_save()``, which normally supplies the
    instance.
    """
    write = _write.get()
    if write is None or not write.raw or field not in write.fields:
        return None
    [instance] = write.instances
    return instance if vars(instance).get(field.attname) is value else None


def is_for_erased(field: Any, value: Any, identifier: Any) -> bool:
    """Return whether saving the value would fail because the person with this id is erased."""
    __traceback_hide__ = True
    if not needs_key(value) or is_empty(value):
        return False
    try:
        subject = subject_named(field, identifier)
    except InvalidSubject, ValidationError:
        return False  # The field that holds the id is validated separately.
    return subject is not None and subject_keys.is_erased(subject)


def validate(field: Any, value: Any, instance: Model) -> None:
    """Raise ``ValidationError`` if the value cannot be saved because its person is erased."""
    __traceback_hide__ = True
    if is_for_erased(field, value, getattr(instance, subject_column(field).attname)):
        raise ValidationError(ERASED_REFUSED, code="erased")


def install() -> None:
    """Patch ``save()`` and the bulk methods so that fields can find each row's per-person key.

    This runs when a field with the ``subject`` option is created. It also makes forms refuse to
    move a row to an erased person, and makes the admin show erased values.
    """
    erased.install()
    reading.install()
    compat.when_imported(
        "django.db.migrations.executor",
        lambda found: compat.wrap(found.MigrationExecutor, "migrate", migrate),
    )
    compat.when_imported(
        "simple_history.signals",
        lambda found: found.pre_create_historical_record.connect(outdated.copy_to_history),
    )
    compat.wrap(Model, "save_base", _save_base)
    compat.wrap(Model, "clean_fields", _clean_fields)
    compat.wrap(QuerySet, "bulk_create", _bulk_create)
    compat.wrap(QuerySet, "bulk_update", _bulk_update)
    for module in ("django.contrib.admin.helpers", "django.contrib.admin.templatetags.admin_list"):
        compat.when_imported(
            module, lambda found: compat.wrap(found, "lookup_field", _lookup_field)
        )


def _save_base(original: Any, instance: Model, raw: bool = False, *args: Any, **kwargs: Any) -> Any:
    __traceback_hide__ = True
    fields = subject_fields_of(type(instance))
    if not fields:
        return original(instance, raw, *args, **kwargs)
    using = kwargs.get("using") or router.db_for_write(type(instance), instance=instance)
    if not raw:
        owners.adopt_spellings(fields, [instance], using)
    written = kwargs.get("update_fields")
    columns = owners.unwritten_columns(fields, [*written, "pk"]) if written else []
    # Django inserts a new instance without trying an update if its primary key has a default.
    is_insert = kwargs.get("force_insert") or (
        instance._meta.pk.has_default() and not kwargs.get("force_update")
    )
    if instance._state.adding and not raw:
        # Even then, it updates the row of a parent model.
        updated = [f for f in fields if not is_insert or _is_in_parent(subject_column(f), instance)]
        _refuse_new_ids(updated, [instance], written, ["pk"], using)
    write = _Write(fields, [instance], raw=raw)
    with owners.stored_ids([instance], columns, using), set_to(_write, write):
        return original(instance, raw, *args, **kwargs)


def _is_in_parent(column: Any, instance: Model) -> bool:
    return column.model._meta.concrete_model is not instance._meta.concrete_model


def _refuse_new_ids(
    fields: Sequence[Any],
    instances: Sequence[Model],
    written: Collection[str] | None,
    unique: Sequence[str],
    using: str,
) -> None:
    """Raise if an instance that was not loaded would replace the generated id in a person's row.

    Raise ``InvalidSubject`` if the old id has a key, which an erasure of the new id would miss, and
    ``SubjectErased`` if the write would refill an erased person's row. ``written`` names the fields of
    the write, or is None for all. ``unique`` names those that identify the row.
    """
    __traceback_hide__ = True
    new = [each for each in instances if each._state.adding]
    exposed = defaultdict(list)
    for field in filter(ids.generates_ids, fields) if new else ():
        column = subject_column(field)
        is_written = written is None or column.name in written
        if is_written and not (column.primary_key or column.name in unique):
            exposed[column].append(field)
    for column, of_column in exposed.items():
        if _is_in_parent(column, new[0]):
            found = owners.ids_in_parent(new, column, using)
        else:
            found = owners.overwritten_ids(new, [column], unique, using)
        replaced = {}
        for instance, stored in found:
            old = stored[column.attname]
            for field in of_column:
                subject = subject_named(field, old)
                if not subject or subject == subject_named(
                    field, getattr(instance, column.attname)
                ):
                    continue
                replaced[subject] = field
                is_written = written is None or field.name in written
                if is_written and is_for_erased(field, getattr(instance, field.attname), old):
                    raise subject_keys.erased_error(subject, field.seal_context)
        keys = subject_keys.current_rows(replaced, subject_keys.keys_alias()) if replaced else {}
        for subject, key in keys.items():
            if key.wrapped:
                raise InvalidSubject(
                    f"an instance that was not loaded would replace {column.name!r} in an existing row,"
                    f" so erasing this {subject.kind} would miss their key. Load the row first, or pass"
                    f" update_fields without {column.name!r}.",
                    place=replaced[subject].seal_context,
                )


def _clean_fields(original: Any, instance: Model, exclude: Any = None) -> None:
    """Also validate the person's id against the encrypted values that a form does not show."""
    __traceback_hide__ = True
    errors: dict[str, Any] = {}
    # Django would compare a handler's marker with the empty values.
    skipped = {
        field.name
        for field in subject_fields_of(type(instance))
        if isinstance(vars(instance).get(field.attname), Erased)
    }
    try:
        with outdated.keeping_times(instance):  # Django assigns each value again.
            original(instance, skipped.union(exclude or ()))
    except ValidationError as error:
        errors = error.update_error_dict(errors)
    for field in subject_fields_of(type(instance)) if exclude else ():
        column = subject_column(field)
        if (
            field.name in exclude
            and column.name not in {*exclude, *errors}
            and is_for_erased(
                field, vars(instance).get(field.attname), getattr(instance, column.attname)
            )
        ):
            errors[column.name] = [ValidationError(ERASED_REFUSED, code="erased")]
    if errors:
        raise ValidationError(errors)


def _database_of(queryset: Any) -> str:
    using: str = queryset.select_for_update().db  # Otherwise, db is the database for reading.
    return using


def _bulk_create(
    original: Any, queryset: Any, objs: Iterable[Model], *args: Any, **kwargs: Any
) -> Any:
    __traceback_hide__ = True
    fields = subject_fields_of(queryset.model)
    if not (fields and (objs := list(objs))):
        return original(queryset, objs, *args, **kwargs)
    using, options = (
        _database_of(queryset),
        dict(zip(BULK_CREATE_OPTIONS, args, strict=False)) | kwargs,
    )
    upsert = bool(options.get("update_conflicts"))
    owners.adopt_spellings(fields, objs, using)

    def write(instances: list[Model]) -> Any:
        __traceback_hide__ = True
        with set_to(_write, _Write(fields, instances, raw=False, upsert=upsert)):
            return original(queryset, instances, **options)

    if not (upsert and options.get("update_fields")):
        return write(objs)
    unique = options["unique_fields"] = list(options.get("unique_fields") or ())
    written = options["update_fields"] = list(options["update_fields"])
    _refuse_new_ids(fields, objs, written, unique, using)
    if not (columns := owners.unwritten_columns(fields, [*written, *unique])):
        return write(objs)
    with transaction.atomic(using=using, savepoint=False):
        new, _changed = owners.adopt_conflicting_ids(objs, columns, unique, using)
        result = write(objs)
        # Another transaction, or an earlier instance, may have inserted one of the rows meanwhile.
        for late in owners.adopt_conflicting_ids(new, columns, unique, using)[1] if new else ():
            write([late])
    return result


def _bulk_update(
    original: Any, queryset: Any, objs: Iterable[Model], fields: Any, *args: Any, **kwargs: Any
) -> Any:
    __traceback_hide__ = True
    owned = subject_fields_of(queryset.model)
    if owned and fields:
        objs, fields = list(objs), list(fields)
        _refuse_new_ids(owned, objs, fields, ["pk"], _database_of(queryset))
        owned = [each for each in owned if each.name in fields]
    if not (owned and fields):
        return original(queryset, objs, fields, *args, **kwargs)
    objs, using, copies = list(objs), _database_of(queryset), []
    owners.adopt_spellings(owned, objs, using)
    with owners.stored_ids(objs, owners.unwritten_columns(owned, [*fields, "pk"]), using):
        # bulk_update() does not call pre_save(), so it gets copies whose values name their instance.
        for instance in objs:
            copies.append(copy(instance))
            for field in owned:
                value = getattr(instance, field.attname)
                if needs_key(value) or is_erased_in_message(value):
                    vars(copies[-1])[field.attname] = Value(Owned(value, copies[-1]), field)
        with set_to(_write, _Write(owned, objs, raw=False)):
            return original(queryset, copies, fields, *args, **kwargs)


def _lookup_field(original: Any, *args: Any, **kwargs: Any) -> Any:
    """Call the admin's ``lookup_field()`` (``original``), and replace ``Erased`` with "(erased)".

    Without this, the admin would fail to display an erased value of a boolean field.
    """
    __traceback_hide__ = True
    field, attribute, value = original(*args, **kwargs)
    return (None, None, _("(erased)")) if isinstance(value, Erased) else (field, attribute, value)
