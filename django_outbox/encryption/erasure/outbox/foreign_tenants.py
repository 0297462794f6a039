"""In a project without tenants, refuse to erase a person whose id several of a sender's tenants may use."""

from __future__ import annotations

from threading import get_ident

from django_outbox.encryption.subjects import Subject
from django_outbox.exceptions import RejectMessage
from django_outbox.foundation.orm.tenancy import configured
from django_outbox.runtime.limits import running_in
from django_outbox.tenants import TENANT_HEADER


def refuse_tenants_number(subject: Subject) -> None:
    """Raise ``RejectMessage`` if a handler names a person by a number that each tenant may have."""
    call = running_in(get_ident())
    if call is None or configured() is not None or not subject.id.isdecimal():
        return
    if any(TENANT_HEADER in message.headers for message in call.messages):
        raise RejectMessage(
            f"the {subject.kind} was left unchanged, because the event belongs to a tenant of its sender,"
            " whose other tenants may have persons with the same number. Identify persons by a UUID, or"
            " set OUTBOX_TENANTS here too. If all tenants share one series of numbers, let the handler"
            " call a task that does this"
        )
