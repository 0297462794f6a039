"""The admin action that erases the persons whom the selected rows belong to."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable
from hashlib import sha256
from typing import Any

from django.contrib import admin, messages
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.core import checks
from django.db import InterfaceError, OperationalError, transaction
from django.db.models import QuerySet
from django.http import HttpRequest, HttpResponse
from django.template.response import TemplateResponse
from django.utils.translation import gettext, ngettext
from django.utils.translation import gettext_lazy as _

from django_outbox.encryption.audit import audited
from django_outbox.encryption.databases import alias_of
from django_outbox.encryption.erasure.columns import subject_fields
from django_outbox.encryption.erasure.erasing import erase
from django_outbox.encryption.erasure.ids import conflict
from django_outbox.encryption.erasure.keys import keys_alias, searched_databases
from django_outbox.encryption.erasure.places import Erasure
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.encryption.shards import shard_aliases
from django_outbox.encryption.subjects import Subject, subject_fields_of
from django_outbox.foundation.orm.tables import all_rows

PERMISSION = "django_outbox_encryption.erase_subject"
#: The maximum number of rows that can be selected at once, because each erasure scans tables while
#: the request waits.
MOST = 20


def _digest(subjects: Iterable[Subject]) -> str:
    """Identify the persons whom a confirmation page names, in text that a form cannot alter."""
    return sha256(json.dumps(sorted({str(each) for each in subjects})).encode()).hexdigest()


def _outage(alias: str, *, may_be_partial: bool) -> str:
    """Return the message for an action during which this database has failed."""
    problem = gettext("The database %(alias)s is unreachable or busy.") % {"alias": alias}
    if may_be_partial:
        outcome = gettext("The selected persons may be erased in only some databases.")
    else:
        outcome = gettext("Nobody was erased.")
    return f"{problem} {outcome} {gettext('Repeat the action when the database is available.')}"


class EraseMixin:
    """A ``ModelAdmin`` mixin that adds the action "Erase the selected persons".

    Import it from ``django_outbox.encryption.admin``.

    The action requires the permission ``django_outbox_encryption.erase_subject``. It shows what
    will be erased, and asks for confirmation.

    If the model's fields do not name exactly one subject, set ``erasure_subject`` to a kind and the
    field with the person's id, such as ``("customer", "id")``.
    """

    erasure_subject: tuple[str, str] | None = None
    model: Any

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        actions = getattr(self, "actions", None)
        if actions is not None and "erase_persons" not in actions:
            self.actions = [*actions, "erase_persons"]

    def check(self, **kwargs: Any) -> list[checks.CheckMessage]:
        """Run Django's admin checks, and report an error if no field identifies a row's person."""
        found: list[checks.CheckMessage] = super().check(**kwargs)  # type: ignore[misc]  # a mixin
        declared = self._subject()
        if declared is None or declared[1] not in {
            f.name for f in self.model._meta.concrete_fields
        }:
            error = checks.Error(
                f"{type(self).__name__} uses EraseMixin, but does not know whom a row belongs to.",
                hint='Set erasure_subject to a kind and a field, such as ("customer", "uid").',
                obj=type(self),
                id="django_outbox_encryption.E090",
            )
            found = [*found, error]
        return found

    def _subject(self) -> tuple[str, str] | None:
        named = {each.subject for each in subject_fields_of(self.model)}
        return self.erasure_subject or (named.pop() if len(named) == 1 else None)

    def has_erase_permission(self, request: HttpRequest) -> bool:
        """Return whether the user may erase persons."""
        return request.user.has_perm(PERMISSION)

    @admin.action(description=_("Erase the selected persons"), permissions=["erase"])
    def erase_persons(
        self: Any, request: HttpRequest, queryset: QuerySet[Any]
    ) -> HttpResponse | None:
        """Erase the persons whom the selected rows belong to, after asking for confirmation.

        Return the confirmation page or, once the user has confirmed, the result page. If too many
        rows are selected, the erasure is refused or another shard is down, show an error message and
        return None.
        """
        kind, name = self._subject()
        ids = dict(queryset.values_list("pk", name)[: MOST + 1])
        if len(ids) > MOST:
            text = gettext("Select at most %(most)d rows, or use the command outbox_erase.")
            self.message_user(request, text % {"most": MOST}, messages.ERROR)
            return None
        column = self.model._meta.get_field(name)
        fields = [each for each in subject_fields() if each.subject[0] == kind]
        if (
            self.erasure_subject
            and (column.is_relation or column.unique)
            and (other_id := conflict(column, fields))
        ):
            text = f"{type(self).__name__}.erasure_subject {other_id} Nobody was erased."
            self.message_user(request, text, messages.ERROR)
            return None
        is_confirmed = request.POST.get("erase") == "yes"
        may_be_partial = False
        try:
            # This queries every shard, so one that is down is noticed before anything is erased.
            shards = searched_databases()
            subjects = {
                pk: Subject(kind, each) for pk, each in ids.items() if each not in (None, "")
            }
            # A row may belong to somebody else by now. A project's own form may not send "persons".
            now = _digest(subjects.values())
            if is_confirmed and request.POST.get("persons", now) != now:
                is_confirmed = False
                text = gettext(
                    "Nobody was erased, because the selected rows have changed. Check the persons"
                    " below, and confirm again."
                )
                self.message_user(request, text, messages.WARNING)
            recorded = audited(
                "persons.erase",
                f"selected persons of the kind {kind}",
                request,
                dry_run=not is_confirmed,
            )
            # Only this database is rolled back after an error. The others commit by themselves.
            may_be_partial = is_confirmed and shards != [keys_alias()]
            with recorded as action, transaction.atomic(using=keys_alias()):
                # Erase in a fixed order, so that two actions that select the same persons cannot
                # deadlock.
                persons = sorted(set(subjects.values()), key=str)
                reports = [erase(each, dry_run=not is_confirmed) for each in persons]
                if is_confirmed:
                    # Read the rows again, so that the admin's log does not record a value from
                    # before the erasure.
                    rows = all_rows(self.model, keys_alias()).filter(pk__in=list(subjects))
                    for row in rows:
                        self.log_change(request, row, f"Erased {subjects[row.pk]}.")
                action.count = len(reports)
        except EncryptionError as error:
            self.message_user(request, str(error), messages.ERROR)
            return None
        except (InterfaceError, OperationalError) as error:
            alias = alias_of(error)
            if alias is None or alias == keys_alias() or alias not in shard_aliases():
                raise
            text = _outage(alias, may_be_partial=may_be_partial)
            self.message_user(request, text, messages.ERROR)
            return None
        return self._erasure_page(request, list(subjects), reports, is_done=is_confirmed)  # type: ignore[no-any-return]  # self is a ModelAdmin

    def _erasure_page(
        self: Any, request: HttpRequest, pks: list[Any], reports: list[Erasure], *, is_done: bool
    ) -> HttpResponse:
        count = len(reports)
        if is_done:
            title = ngettext("%(count)d person was erased", "%(count)d persons were erased", count)
        else:
            title = ngettext("Erase %(count)d person?", "Erase %(count)d persons?", count)
        in_transaction = transaction.get_connection(keys_alias()).in_atomic_block
        request.current_app = self.admin_site.name
        context = {
            **self.admin_site.each_context(request),
            "opts": self.opts,
            "title": title % {"count": count},
            "is_done": is_done,
            "subjects": [report.subject for report in reports],
            "erased": list(sum((Counter(each.erased) for each in reports), Counter()).items()),
            "not_reached": list(
                dict.fromkeys(item for each in reports for item in each.not_reached.items())
            ),
            # With ATOMIC_REQUESTS, the journal is written after this view.
            "is_unrecorded": is_done
            and not in_transaction
            and not all(each.is_journalled for each in reports),
            "checkbox": ACTION_CHECKBOX_NAME,
            "pks": pks,
            "persons": _digest(report.subject for report in reports),
        }
        return TemplateResponse(request, "admin/django_outbox_encryption/erase.html", context)
