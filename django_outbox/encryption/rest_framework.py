"""Make serializers of Django REST framework validate uniqueness and keep unreadable values.

The framework has no hook through which a model field can influence a serializer field that the
project declares, so this module wraps methods of the framework's own classes. The wrappers change
nothing for fields that are not encrypted.
"""

from __future__ import annotations

from typing import Any

from django.core.exceptions import FieldDoesNotExist, ValidationError
from django.db.models import Model

from django_outbox.encryption import compat, shared_tags
from django_outbox.encryption.guards.overwrites import refuse_mask, replacing
from django_outbox.encryption.guards.uniqueness import (
    UniqueRule,
    is_duplicate,
    rules_of,
    rules_with,
)
from django_outbox.encryption.masking import ERASED_REFUSED, MASK, MASK_REFUSED, StoredValue
from django_outbox.encryption.subjects import Erased, subject_column, subject_fields_of


def install() -> None:
    """Patch Django REST framework's serializers if and when the project imports them."""
    compat.when_imported("rest_framework.serializers", _extend)


def _extend(serializers: Any) -> None:
    def get_value(original: Any, field: Any, dictionary: Any) -> Any:
        # In an HTML form, a missing checkbox would otherwise mean False.
        if (_is_unreadable(field) or _is_erased(field)) and field.field_name not in dictionary:
            return serializers.empty
        return original(field, dictionary)

    def validate_empty_values(original: Any, field: Any, data: Any) -> Any:
        __traceback_hide__ = True
        if _is_erased(field) and (data is serializers.empty or data in (None, "")):
            raise serializers.SkipField  # The client sent back what it was shown.
        if data is serializers.empty:
            if _is_unreadable(field) and not isinstance(field, serializers.HiddenField):
                raise serializers.SkipField  # The field is not required, and gets no default.
        elif isinstance(data, str) and MASK in data and (source := _encrypted_source(field)):
            instance = _instance_of(field.parent)
            if data == MASK:
                raise serializers.ValidationError(MASK_REFUSED, code="masked")
            if instance is not None:
                refuse_mask(replacing(getattr(instance, source.attname), data))
        return original(field, data)

    for each in vars(serializers).values():
        if isinstance(each, type) and issubclass(each, serializers.Field):
            for name, wrapper in (("get_value", get_value), ("to_representation", _represent)):
                if name in vars(each):
                    compat.wrap(each, name, wrapper)
    compat.wrap(serializers.Field, "validate_empty_values", validate_empty_values)
    compat.wrap(serializers.ModelSerializer, "to_internal_value", _to_internal_value)
    compat.wrap(serializers.ModelSerializer, "build_standard_field", _build_standard_field)
    compat.wrap(serializers.ModelSerializer, "get_unique_together_validators", _together_validators)


# Unreadable values.


def _represent(original: Any, field: Any, *args: Any, **kwargs: Any) -> Any:
    """Serialise an unreadable value as ``••••••`` and an erased one as null, in any DRF field."""
    __traceback_hide__ = True
    if args and isinstance(args[0], Erased):
        return args[0] or None  # In a handler, this raises SubjectErased.
    if not (args and isinstance(args[0], StoredValue)):
        return original(field, *args, **kwargs)
    # In the forms of the browsable API, a checkbox or a number input would post a value of its own.
    field.style = {**field.style, "base_template": "input.html", "input_type": "text"}
    return MASK


def _instance_of(serializer: Any) -> Model | None:
    instance = getattr(serializer, "instance", None)
    return instance if isinstance(instance, Model) else None


def _is_unreadable(field: Any) -> bool:
    instance = _instance_of(field.parent)
    return instance is not None and isinstance(vars(instance).get(field.source), StoredValue)


def _is_erased(field: Any) -> bool:
    instance = _instance_of(field.parent)
    return instance is not None and isinstance(vars(instance).get(field.source), Erased)


def _to_internal_value(original: Any, serializer: Any, data: Any) -> Any:
    """Deserialise ``data`` with DRF's ``original`` method, and reject new data about an erased person.

    Raise ``ValidationError`` for each value that would have to be encrypted with that person's key.
    """
    __traceback_hide__ = True
    values = original(serializer, data)
    model, instance = serializer.Meta.model, _instance_of(serializer)
    names = {each.source: name for name, each in serializer.fields.items() if each.source in values}
    _refuse_new_letters(serializer, values, names)
    errors = {}
    for source in subject_fields_of(model):
        from django_outbox.encryption.erasure.fields import is_for_erased  # It is optional.

        column = subject_column(source)
        given = next((each for each in (column.name, column.attname) if each in values), None)
        # If the request only moves the row to another person, saving encrypts the old value again.
        name = names.get(source.name) or names.get(given)
        if name is None:
            continue
        identifier = values[given] if given else getattr(instance, column.attname, None)
        if isinstance(identifier, Model):
            identifier = getattr(identifier, column.target_field.attname)
        if instance is not None:
            kept = vars(instance).get(source.attname)
        else:
            kept = None if serializer.root.partial else source.get_default()
        if is_for_erased(source, values.get(source.name, kept), identifier):
            errors[name] = [ERASED_REFUSED]
    if errors:
        from rest_framework import exceptions  # The framework is optional.

        raise exceptions.ValidationError(errors, code="erased")
    return values


def _refuse_new_letters(serializer: Any, values: Any, names: dict[str, str]) -> None:
    """Raise DRF's ``ValidationError`` for a value that saving would refuse because of its letters."""
    __traceback_hide__ = True
    for name in names.values():
        field = serializer.fields[name]
        source = _encrypted_source(field)
        if source is None or not shared_tags.index_dropping_letters(source, values[field.source]):
            continue
        is_new = serializer.root.instance is None
        instance = source.model() if is_new else _instance_of(serializer)
        try:
            shared_tags.refuse_new_letters(source, values[field.source], instance)
        except ValidationError as error:
            from rest_framework import exceptions  # The framework is optional.

            raise exceptions.ValidationError({name: error.messages}, code=error.code) from None


def _encrypted_source(field: Any) -> Any:
    """Return the encrypted model field that the serializer field writes, or None."""
    instance = _instance_of(field.parent)
    declared = getattr(getattr(field.parent, "Meta", None), "model", None)
    model = declared if instance is None else type(instance)
    if not (isinstance(model, type) and issubclass(model, Model)):
        return None
    try:
        source = model._meta.get_field(field.source)
    except FieldDoesNotExist:
        return None
    return source if hasattr(source, "is_encrypted") else None


# Uniqueness.


class _Unique:
    """A validator for a unique blind index on one field, like DRF's ``UniqueValidator``."""

    requires_context = True

    def __init__(self, rule: UniqueRule) -> None:
        self.rule = rule

    def __call__(self, value: Any, field: Any) -> None:
        __traceback_hide__ = True
        self._validate({self.rule.encrypted[0].name: value}, field.parent)

    def _validate(self, values: dict[str, Any], serializer: Any) -> None:
        __traceback_hide__ = True
        rule = self.rule
        if is_duplicate(rule, _instance_of(serializer) or rule.model(), values):
            error = rule.error(rule.encrypted[0])
            # Pass the finished text, because DRF would otherwise format the message again.
            raise ValidationError(error.messages[0], code=error.code)

    def __repr__(self) -> str:
        return f"<Unique({self.rule.model._meta.label}: {', '.join(sorted(self.rule.names))})>"


class _UniqueTogether(_Unique):
    """A DRF validator for a unique constraint on a blind index together with other fields."""

    def __call__(self, value: Any, field: Any) -> None:
        __traceback_hide__ = True
        values = {}
        for name in self.rule.names:
            model_field: Any = self.rule.model._meta.get_field(name)
            for source in {name, model_field.attname} & value.keys():
                given = value[source]
                is_row = isinstance(given, Model)
                values[name] = getattr(given, model_field.target_field.attname) if is_row else given
        self._validate(values, field)


def _build_standard_field(original: Any, serializer: Any, field_name: str, model_field: Any) -> Any:
    field_class, options = original(serializer, field_name, model_field)
    if hasattr(model_field, "is_encrypted") and not options.get("read_only"):
        for rule in rules_with(model_field):
            if len(rule.names) == 1:
                options["validators"] = [*options.get("validators", ()), _Unique(rule)]
    return field_class, options


def _together_validators(original: Any, serializer: Any) -> list[Any]:
    from rest_framework.fields import empty  # The framework is optional.

    validators = list(original(serializer))
    model = serializer.Meta.model
    for rule in rules_of(model):
        # As for plain fields, a rule is skipped if the view supplies one of its values later.
        sources = {
            field.source
            for field in serializer.fields.values()
            if not field.read_only or field.default is not empty
        }
        fields = [model._meta.get_field(name) for name in rule.names]
        if len(fields) > 1 and all({each.name, each.attname} & sources for each in fields):
            validators.append(_UniqueTogether(rule))
    return validators
