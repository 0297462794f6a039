"""System checks for the views that have ``@idempotent_request``."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterable, Iterator
from typing import Any

from django.conf import settings
from django.core import checks
from django.urls import URLPattern, URLResolver, get_resolver


def check_views(**kwargs: Any) -> Iterator[checks.CheckMessage]:
    """Warn if a rollback would not cover a failure to render."""
    patterns = get_resolver().url_patterns if getattr(settings, "ROOT_URLCONF", None) else []
    if "django_outbox.idempotency.http" not in sys.modules:
        return
    from django_outbox.idempotency import compat, frameworks, http, rendering

    decorated = [
        (view, policy)
        for view in _views_in(patterns)
        for part in _parts_of(view)
        for policy in http.policies_of(part)
    ]
    plain = [(view, policy) for view, policy in decorated if not frameworks.is_entry(view)]
    names = _names_of(view for view, policy in plain if not policy.required)
    if names and (middleware := rendering.template_middleware()):
        yield _is_rendered_late(
            names,
            f"{middleware[0]} may change a TemplateResponse",
            "If they return a TemplateResponse, return render() instead",
        )
    if names := _names_of(
        view
        for view, policy in decorated
        if not (policy.required or http.policies_of(view))
        and compat.overrides_finalizing(_class_of(view))
    ):
        yield _is_rendered_late(
            names, "they override finalize_response()", "Put the decorator on dispatch()"
        )


def _is_rendered_late(names: str, cause: str, remedy: str) -> checks.Warning:
    return checks.Warning(
        "Without a key, @idempotent_request does not roll these views back if their response fails"
        f" to render, because {cause}: {names}.",
        hint=f"{remedy}, or pass required=True. Otherwise, silence this check.",
        id="django_outbox.W381",
    )


def _views_in(patterns: Iterable[URLPattern | URLResolver]) -> Iterator[Any]:
    for pattern in patterns:
        if isinstance(pattern, URLResolver):
            yield from _views_in(pattern.url_patterns)
        elif not _is_page_of_ninja(pattern.callback):
            yield pattern.callback


def _is_page_of_ninja(view: Any) -> bool:
    """Return whether this is the API's documentation, which is decorated along with its operations."""
    function = getattr(inspect.unwrap(view), "func", None)
    return getattr(function, "__module__", None) == "ninja.openapi.views"


def _parts_of(view: Any) -> Iterator[Any]:
    """Yield the view, and the functions behind it that may have the decorator."""
    from django_outbox.idempotency import compat

    yield view
    yield from compat.ninja_functions(view)
    if view_class := _class_of(view):
        for each in view_class.__mro__:
            yield from filter(inspect.isfunction, vars(each).values())


def _class_of(view: Any) -> type | None:
    found = getattr(view, "view_class", None) or getattr(view, "cls", None)
    return found if isinstance(found, type) else None


def _names_of(views: Iterable[Any]) -> str:
    named = [_class_of(view) or view for view in views]
    paths = {
        f"{each.__module__}.{getattr(each, '__name__', type(each).__name__)}" for each in named
    }
    return ", ".join(sorted(paths))
