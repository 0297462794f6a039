"""Show stored text and timestamps in the same way on all pages, including Django's own lists."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from functools import cache, wraps
from typing import Any, Final

from django.contrib import admin
from django.db.models import CharField, DateTimeField, Model, TextField
from django.http import HttpRequest, HttpResponse
from django.template.response import SimpleTemplateResponse
from django.utils import timezone

from django_outbox.admin import rows
from django_outbox.foundation.logs.text import printable
from django_outbox.foundation.logs.times import as_element

#: The characters that embed, override or isolate a direction of writing.
_DIRECTIONS: Final = re.compile("[\u202a-\u202e\u2066-\u2069]")
#: Splits a page into text and the parts that must not change, because forms send them back.
_MARKUP: Final = re.compile(r"(<textarea\b.*?</textarea>|<[^>]*>)", re.DOTALL)


def preserving_direction(view: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a view so that its page shows direction-changing characters as escapes such as ``\\u202e``.

    Otherwise an error, a reason or an aggregate id could reverse the text that follows it.

    The rendered page is escaped, because that also covers the parts that Django renders.
    """

    @wraps(view)
    def wrapper(request: HttpRequest, *args: Any, **kwargs: Any) -> Any:
        response = view(request, *args, **kwargs)
        if isinstance(response, SimpleTemplateResponse):
            response.add_post_render_callback(_escape_directions)
        return response

    return wrapper


def _escape_directions(response: HttpResponse) -> None:
    page = response.content.decode(response.charset)
    if _DIRECTIONS.search(page):
        parts = _MARKUP.split(page)
        parts[::2] = [_DIRECTIONS.sub(lambda it: printable(it[0]), text) for text in parts[::2]]
        response.content = "".join(parts)


def with_times(model: type[Model], fields: Iterable[Any]) -> list[Any]:
    """Return these admin fields, with the model's timestamps in the format of the outbox's pages."""
    times = {each.name for each in model._meta.fields if isinstance(each, DateTimeField)}
    return [
        _time(model, each) if isinstance(each, str) and each in times else each for each in fields
    ]


@cache
def _time(model: type[Model], name: str) -> Callable[[Any], str]:
    field: Any = model._meta.get_field(name)

    @admin.display(description=field.verbose_name, ordering=name)
    def show(row: Model) -> str:
        return as_element(getattr(row, name))

    show.__name__ = name
    return show


@cache
def compact_column(model: type[Model], name: Any) -> Any:
    """Return a list's column that shows a field on one line. Any other column is returned unchanged."""
    field = next((each for each in model._meta.fields if each.name == name), None)
    is_text = isinstance(field, CharField | TextField) and not field.choices
    if field is None or not (is_text or isinstance(field, DateTimeField) or name == "message_id"):
        return name

    @admin.display(description=field.verbose_name)
    def show(row: Any) -> Any:
        if name == "message_id":
            return row.id_link
        value = getattr(row, name)
        if name in ("topic", "consumer"):
            return rows.name(value)
        return rows.one_line(value) if is_text else rows.age(value, timezone.now())

    show.__name__ = name
    return show
