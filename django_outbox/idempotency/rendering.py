"""Render a lazy response inside the view's transaction, so that a failure rolls the view back."""

from __future__ import annotations

import operator
from collections.abc import Iterator
from functools import cache
from itertools import chain
from typing import Any

from django.conf import settings
from django.http.response import HttpResponseBase
from django.template.response import SimpleTemplateResponse
from django.utils.module_loading import import_string

from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.idempotency import compat

#: What the content of Django's and REST framework's lazy responses is made from.
_INPUTS = (
    "accepted_media_type",
    "accepted_renderer",
    "content_type",
    "context_data",
    "data",
    "status_code",
    "template_name",
    "using",
)


def rendered(response: Any) -> HttpResponseBase:
    """Return the response with its final content, which can be stored."""
    __traceback_hide__ = True
    if not isinstance(response, HttpResponseBase):
        raise ImproperlyConfiguredOutbox(
            f"The function under @idempotent_request returned {type(response).__name__}, not an"
            " HttpResponse, so its changes were rolled back. Put the decorator on the view that returns the"
            " response. With django-ninja, write @decorate_view(idempotent_request)."
        )
    render = getattr(response, "render", None)
    final: HttpResponseBase = render() if callable(render) else response
    return final


def render_ahead(request: Any, response: Any) -> None:
    """Compute the content of a lazy response now, but leave the response open to changes.

    Middleware and the view's callers may still change its data or template. Its ``render()`` uses the
    computed content unless they have. Do nothing if rendering now could give a wrong result.
    """
    __traceback_hide__ = True
    if not isinstance(response, SimpleTemplateResponse) or response.is_rendered:
        return
    if type(response).render is not SimpleTemplateResponse.render or "render" in vars(response):
        return
    if any(issubclass(type(each), Iterator) for each in _inputs(response)):
        return  # A second rendering would find the iterator empty.
    if not hasattr(response, "data"):
        if template_middleware():
            return  # The template may need what the middleware adds.
    elif not hasattr(response, "accepted_renderer") and not compat.add_renderer(request, response):
        return
    content = response.rendered_content
    inputs = _inputs(response)

    def render() -> Any:
        __traceback_hide__ = True
        vars(response).pop("render", None)
        current = _inputs(response)
        is_unchanged = len(current) == len(inputs) and all(
            map(operator.is_, current, inputs, strict=True)
        )
        if is_unchanged and not response.is_rendered:
            return compat.finish_rendering(response, content)
        return response.render()

    vars(response)["render"] = render


def template_middleware() -> list[str]:
    """Return the paths of the middleware that can change a response before it is rendered."""
    return [path for path in settings.MIDDLEWARE if _changes_templates(path)]


@cache
def _changes_templates(path: str) -> bool:
    return hasattr(import_string(path), "process_template_response")


def _inputs(response: SimpleTemplateResponse) -> list[Any]:
    """Return the objects that the content is made from, including those in dictionaries and lists."""
    __traceback_hide__ = True
    found: list[Any] = [getattr(response, name, None) for name in _INPUTS]
    seen = set()
    for each in found:  # The list grows during the loop.
        # isinstance() would evaluate a lazy object.
        if issubclass(type(each), dict | list | tuple) and id(each) not in seen:
            seen.add(id(each))
            found.extend(chain.from_iterable(each.items()) if isinstance(each, dict) else each)
            found.append(each)  # This marks the end of its items.
    return found
