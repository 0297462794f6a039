"""Let a page ask the database the same small question only once."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import wraps
from typing import Any, cast

_answers: ContextVar[dict[Any, Any] | None] = ContextVar("django_outbox_answers", default=None)


@contextmanager
def reading_once() -> Iterator[None]:
    """Reuse the results of ``@read_once`` functions. The block must not change them, or the tenant."""
    token = _answers.set({})
    try:
        yield
    finally:
        _answers.reset(token)


def read_once[**P, T](read: Callable[P, T]) -> Callable[P, T]:
    """Cache the function's results inside ``reading_once()``, and nowhere else."""

    @wraps(read)
    def cached(*args: P.args, **kwargs: P.kwargs) -> T:
        answers = _answers.get()
        if answers is None:
            return read(*args, **kwargs)
        key = (read, args, *kwargs.items())
        if key not in answers:
            answers[key] = read(*args, **kwargs)
        return cast("T", answers[key])

    return cached
