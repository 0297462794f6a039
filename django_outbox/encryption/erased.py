"""Patch logging, ``repr()`` and templates for the erased values that a handler gets.

A Celery task that a handler calls does the handler's work, so it gets the same erased values.
"""

from __future__ import annotations

from collections.abc import Callable
from logging import LogRecord
from typing import Any

from django.db.models import Model
from django.template import Template

from django_outbox.encryption import compat, conf, hooks
from django_outbox.encryption.exceptions import SubjectErased, is_about_erased
from django_outbox.encryption.masking import set_to
from django_outbox.encryption.subjects import refuses_blanks, template_refusals

#: The header of a Celery call whose caller refuses blanks. It is stored.
_REFUSES_BLANKS = "outbox-refuses-blanks"


def install() -> None:
    """Keep logging and ``repr()`` from raising ``SubjectErased``, and templates from hiding it."""
    compat.wrap(LogRecord, "getMessage", _get_message)
    compat.wrap(Model, "__repr__", _model_repr)
    compat.wrap(Template, "render", _render)
    hooks.call_markers.add(_mark_call)
    compat.when_imported("celery.signals", _connect)


def _connect(signals: Any) -> None:
    signals.before_task_publish.connect(_mark_published)
    signals.task_prerun.connect(_enter_task)
    signals.task_postrun.connect(_leave_task)


def _mark_call(task: str, headers: dict[str, Any]) -> None:
    is_own = task.startswith("django_outbox.")
    if refuses_blanks.get() and not is_own and conf.has_subjects_keyring():
        headers[_REFUSES_BLANKS] = True


def _mark_published(sender: str, headers: dict[str, Any], **kwargs: Any) -> None:
    """Mark the calls of a plain task, which do not pass through this package."""
    _mark_call(sender, headers)


def _enter_task(task: Any, **kwargs: Any) -> None:
    request = task.request
    if request.get(_REFUSES_BLANKS) or (request.headers or {}).get(_REFUSES_BLANKS):
        request.outbox_refusal = refuses_blanks.set(True)


def _leave_task(task: Any, **kwargs: Any) -> None:
    if token := vars(task.request).pop("outbox_refusal", None):
        refuses_blanks.reset(token)


def _get_message(original: Callable[[LogRecord], str], record: LogRecord) -> str:
    try:
        return original(record)
    except Exception as error:
        if not is_about_erased(error):
            raise
    return f"{record.msg!r} % {record.args!r}"


def _model_repr(original: Callable[[Any], str], instance: Any) -> str:
    try:
        return original(instance)
    except Exception as error:
        if not is_about_erased(error):
            raise
    return f"<{type(instance).__name__}: <erased>>"


def _render(original: Callable[..., str], *args: Any, **kwargs: Any) -> str:
    """Render a template. The operators of ``{% if %}`` would treat an error as false."""
    __traceback_hide__ = True
    if not refuses_blanks.get():
        return original(*args, **kwargs)
    refusals: list[SubjectErased] = []
    with set_to(template_refusals, refusals):
        text = original(*args, **kwargs)
    if refusals:
        raise refusals[0]
    return text
