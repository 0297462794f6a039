"""Carry on without a feature whose library has changed. Nothing is examined before a call fails."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any

from django_outbox.foundation.libraries.names import Feature


def needs[**P, T](
    feature: Feature, otherwise: Callable[..., Any] | None = None
) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Make a function log the library and its version if the feature's private API has changed.

    The function must not call the project's code, whose errors would be blamed on the library.

    :param otherwise: Called instead, with the same arguments. Without it, the error is raised, or
        ``ImproperlyConfigured`` if an essential feature lacks a name.
    """

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        @wraps(function)
        def guarded(*args: P.args, **kwargs: P.kwargs) -> T:
            try:
                return function(*args, **kwargs)
            except (AttributeError, ImportError, TypeError) as error:
                _log(feature, error)
                if otherwise is None:
                    if feature.is_essential:
                        from django_outbox.foundation.libraries.missing import require

                        require(feature)
                    raise
            result: T = otherwise(*args, **kwargs)
            return result

        return guarded

    return decorate


def skip(*args: object) -> None:
    """Do nothing, in place of a function that returns nothing."""


@contextmanager
def patching(features: Iterable[Feature]) -> Iterator[None]:
    """Log a name of these features that the block misses, and raise the error only if it is essential."""
    try:
        yield
    except AttributeError as error:
        feature = next((each for each in features if _lists(each, error.name)), None)
        if feature:
            _log(feature, error)
        if feature is None or feature.is_essential:
            raise


def _lists(feature: Feature, name: str | None) -> bool:
    return any(
        name in (owner.partition(":")[2], *names.split()) for owner, names in feature.names.items()
    )


def _log(feature: Feature, error: Exception) -> None:
    from django_outbox.foundation.libraries.missing import log_if_broken

    log_if_broken(feature, error)
