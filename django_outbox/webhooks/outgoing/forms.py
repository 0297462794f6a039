"""The admin's forms for endpoints."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, Any

from django import forms
from django.apps import apps
from django.core.exceptions import ValidationError
from django.utils.html import escape
from django.utils.translation import gettext_lazy as _

from django_outbox.foundation.logs.times import TimeField
from django_outbox.tenants import current_tenant
from django_outbox.webhooks.outgoing.declarations import (
    TENANT,
    OwnerKey,
    owner_models,
    webhook_topics,
)
from django_outbox.webhooks.outgoing.models import Endpoint
from django_outbox.webhooks.outgoing.retirement import is_deleted
from django_outbox.webhooks.outgoing.validation import cleaned

_ModelForm = forms.ModelForm[Endpoint] if TYPE_CHECKING else forms.ModelForm


class LinesField(forms.Field):
    """A form field for a list of strings, which the user enters one per line."""

    widget = forms.Textarea(attrs={"rows": 3, "class": "vLargeTextField"})

    def to_python(self, value: Any) -> list[str]:
        """Return the lines that are not empty."""
        return [line.strip() for line in (value or "").splitlines() if line.strip()]

    def prepare_value(self, value: Any) -> Any:
        """Show a list as lines."""
        return "\n".join(value) if isinstance(value, list) else value


class _BlankTextarea(forms.Textarea):
    """A text area that never shows its value, not even when the form has errors."""

    def format_value(self, value: Any) -> None:
        return None


class HeadersField(forms.Field):
    """A write-only form field for HTTP headers, which the user enters as ``Name: value``, one per line."""

    widget = _BlankTextarea(attrs={"rows": 2, "class": "vLargeTextField", "autocomplete": "off"})

    def to_python(self, value: Any) -> dict[str, str]:
        """Return the values by name."""
        __traceback_hide__ = True
        lines = [line.partition(":") for line in (value or "").splitlines() if line.strip()]
        headers = {name.strip(): text for name, _colon, text in lines}
        if len(headers) < len(lines) or not all(colon for _name, colon, _text in lines):
            raise ValidationError(
                _("Enter each header once, in the form “Name: value”."), "invalid"
            )
        return headers

    def has_changed(self, initial: Any, data: Any) -> bool:
        """Return whether anything was entered."""
        return bool(data and data.strip())


class EndpointForm(_ModelForm):  # type: ignore[misc,valid-type]  # generic only for the type checker
    """Validates an endpoint by the same rules as the Python API. The admin saves it through that API."""

    url = forms.CharField(
        label=_("URL"), widget=forms.TextInput(attrs={"class": "vURLField", "autocomplete": "off"})
    )
    headers = HeadersField(
        label=_("New headers"),
        required=False,
        help_text=_(
            "One on each line, such as “Authorization: Bearer …”. They replace all stored headers, and are never"
            " shown again. The stored headers are deleted if you change the host or the port."
        ),
    )
    delete_headers = forms.BooleanField(label=_("Delete the stored headers"), required=False)
    topics = LinesField(label=_("Topics"))
    personal_fields = LinesField(
        label=_("Granted personal fields"),
        required=False,
        help_text=_(
            "One JSON pointer on each line, such as /customer/email, or * for all. Other personal fields are"
            " left out of the requests."
        ),
    )

    class Meta:
        model = Endpoint
        fields = (
            *("owner_model", "owner", "description", "url", "topics", "personal_fields"),
            *("ordered", "max_concurrency", "rate_limit"),
        )
        help_texts = {
            "owner": _(
                "The value that events have in their owner field. It cannot be changed later."
            ),
            "ordered": _("Send the events of one aggregate one after the other."),
            "max_concurrency": _("The most requests at the same time."),
            "rate_limit": _("The most requests per second. Leave it empty for no limit."),
        }

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        if "topics" in self.fields:
            text = _("One topic or pattern on each line, or # for all. Topics: %(topics)s.")
            known = ", ".join(webhook_topics()) or _("none")
            self.fields["topics"].help_text = escape(text % {"topics": known})
        if "owner_model" in self.fields:
            self.fields["owner_model"] = _owner_model_field()
        if self.instance.pk is not None:
            # Compare with what the page showed, because somebody may have changed the row since.
            for name in self.fields.keys() & EndpointForm.Meta.fields:
                was_shown = self.add_initial_prefix(name) in self.data
                self.fields[name].show_hidden_initial = was_shown or not self.is_bound

    def clean_owner(self) -> str:
        """Return the owner's id. It may be empty only if a tenant is active, which is then the owner."""
        owner: str = self.cleaned_data["owner"]
        if not owner and current_tenant() is None:
            raise ValidationError(forms.Field.default_error_messages["required"], "required")
        if owner and (label := self.cleaned_data.get("owner_model")):
            owner = str(apps.get_model(label)._meta.pk.to_python(owner))
            if is_deleted(OwnerKey(label, owner)):
                raise ValidationError(_("The owner has been deleted."), "deleted_owner")
        return owner

    def clean(self) -> None:
        """Validate the values that will be saved."""
        try:
            cleaned(self.values_to_save())
        except ValidationError as error:
            self.add_error(None, error)
        if self.errors and self.cleaned_data.get("headers"):
            self.add_error("headers", _("Enter the headers again, because they are never shown."))

    def values_to_save(self) -> dict[str, Any]:
        """Return the arguments for ``create_endpoint``, or the changed ones for ``update_endpoint``."""
        values = dict(self.cleaned_data)
        deletes_headers = values.pop("delete_headers", False)
        if self.instance.pk is not None:
            changed = {name: values[name] for name in self.changed_data if name in values}
            return {"headers": {}, **changed} if deletes_headers else changed
        label = values.pop("owner_model", "")
        if label and "owner" in values:
            values["owner"] = apps.get_model(label)(pk=values["owner"])
        elif values.get("owner") == "":
            values["owner"] = TENANT
        return values


def _owner_model_field() -> forms.ChoiceField:
    labels = [each for each in owner_models() if each]
    return forms.ChoiceField(
        label=_("Owner model"),
        choices=[("", "---------"), *((each, apps.get_model(each)._meta.label) for each in labels)],
        required=False,
        help_text=_("The model whose primary key the owner is. It cannot be changed later."),
    )


class RotationForm(forms.Form):
    """The form for rotating an endpoint's secret. It asks how long the old secret stays valid."""

    hours = forms.IntegerField(
        label=_("Overlap in hours"),
        initial=24,
        min_value=0,
        max_value=24 * 365,
        help_text=_(
            "Enter 0 if a secret has leaked. Requests then fail until the receiver has the new secret."
        ),
    )

    def arguments(self) -> dict[str, Any]:
        """Return the arguments for ``rotate_secret``."""
        return {"overlap": timedelta(hours=self.cleaned_data["hours"])}


def _time_field(label: Any) -> forms.DateTimeField:
    widget = forms.DateTimeInput(attrs={"type": "datetime-local"})
    return TimeField(label=label, required=False, widget=widget)


class ReplayForm(forms.Form):
    """Asks for the period to replay. Its cleaned data are the arguments for ``replay_events``."""

    since = _time_field(_("Published from"))
    until = _time_field(_("Published before"))
    include_delivered = forms.BooleanField(
        label=_("Also send the delivered events again"), required=False
    )
