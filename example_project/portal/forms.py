from __future__ import annotations

from typing import Any

from django import forms

from django_outbox import webhooks


class EndpointForm(forms.Form):
    """What a customer may set. The webhook functions validate the values."""

    url = forms.CharField(label="URL")
    topics = forms.MultipleChoiceField(
        choices=lambda: [(topic, topic) for topic in webhooks.webhook_topics()],
        widget=forms.CheckboxSelectMultiple,
    )
    # Named like the argument, so that the argument's errors appear at this field.
    headers = forms.CharField(
        label="Bearer token",
        required=False,
        widget=forms.PasswordInput(attrs={"autocomplete": "new-password"}),
        help_text="Leave it empty to keep the stored token. A URL with another host deletes the stored token.",
    )

    def arguments(self) -> dict[str, Any]:
        """Return the arguments for ``create_endpoint`` or ``update_endpoint``."""
        values = dict(self.cleaned_data)
        if token := values.pop("headers"):
            values["headers"] = {"Authorization": f"Bearer {token}"}
        return values
