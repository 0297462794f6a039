"""Apply a pause, or its end, to the page's outbox or to all of ``OUTBOX["DATABASES"]``."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from django import forms
from django.contrib import messages
from django.db import Error as DatabaseError
from django.http import HttpRequest
from django.utils.translation import gettext as _

from django_outbox.admin.outboxes import as_operator, operating
from django_outbox.databases import outbox_alias
from django_outbox.databases.outboxes import listed_aliases
from django_outbox.exceptions import PauseRefused


class ScopedForm(forms.Form):
    """A form that asks whether to change the other outboxes too, if there are any."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        own = outbox_alias()
        with as_operator():
            self._others = [each for each in listed_aliases() if each != own]
        if self._others:
            self.fields["everywhere"] = forms.BooleanField(
                label=_("In all databases"),
                required=False,
                initial=True,
                help_text=_("Clear this to change only the database %r.") % own,
            )

    def repeat_elsewhere(self, request: HttpRequest, change: Callable[[], object]) -> None:
        """Call ``change`` in each other outbox if the user wants that, and report the results.

        ``change`` returns whether it has changed anything. A failure does not stop the other outboxes.
        """
        if self._others and not self.cleaned_data["everywhere"]:
            text = _("This applies only to the database %(alias)r, and not to %(others)s.")
            others = ", ".join(map(repr, self._others))
            messages.warning(request, text % {"alias": outbox_alias(), "others": others})
            return
        changed = []
        for alias in self._others:
            try:
                with operating(alias):
                    if change():
                        changed.append(repr(alias))
            except (DatabaseError, PauseRefused) as error:
                why = error if isinstance(error, PauseRefused) else type(error).__name__
                text = _("This has failed in the database %(alias)r, so repeat it there: %(why)s")
                messages.error(request, text % {"alias": alias, "why": why})
        if changed:
            messages.success(
                request, _("Applied in these other databases: %s.") % ", ".join(changed)
            )
