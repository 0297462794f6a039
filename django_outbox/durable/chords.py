"""Report a chord whose body will never start, because Redis has lost the size of its header.

Celery's other result backends fail such a chord or keep polling it, but Redis's says nothing. If a stored
part of the header ends and the size is missing, a durable call of ``check_chord`` looks again a little
later. It then fails, so that the report is an ordinary dead letter.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from celery import states
from celery.canvas import maybe_signature

from django_outbox.brokers.celery.names import CHORD_TASK
from django_outbox.durable.run import current_run
from django_outbox.exceptions import RejectMessage

#: The endings of Celery's keys for the size of a header, and for the results of its finished parts.
_SIZE: Final = ".s"
_RESULTS: Final = ".j"
#: The ending of our own key. While it exists, a missing size is not reported: either Celery is still
#: sending the header and stores the size last, or another part has reported it. A flush deletes it too.
_QUIET: Final = ".outbox"
_SECONDS_TO_SEND: Final = 3600
_SECONDS_BETWEEN_REPORTS: Final = 24 * 3600
#: The seconds until the second look, which allows for a caller that does not set our key.
_GRACE: Final = 5


def watch_chords(backend: Any) -> None:
    """Make a Redis result backend notice the chords that it has lost."""
    if hasattr(backend, "redis") and getattr(backend.apply_chord, "func", None) is not _begin:
        backend.apply_chord = partial(_begin, backend, backend.apply_chord)
        backend.on_chord_part_return = partial(_end_part, backend, backend.on_chord_part_return)


def _begin(backend: Any, method: Callable[..., Any], header: Any, *args: Any, **kwargs: Any) -> Any:
    with suppress(Exception):  # Celery's own commands retry or report an outage.
        backend.client.set(backend.get_key_for_group(header[0], _QUIET), 1, ex=_SECONDS_TO_SEND)
    return method(header, *args, **kwargs)


def _end_part(
    backend: Any, method: Callable[..., Any], request: Any, *args: Any, **kwargs: Any
) -> Any:
    if current_run.get() is not None:
        with suppress(Exception):  # A report must not fail the part, which has already run.
            _check_later_if_lost(backend, request)
    return method(request, *args, **kwargs)


def _check_later_if_lost(backend: Any, request: Any) -> None:
    key = partial(backend.get_key_for_group, request.group)
    if backend.client.exists(key(_SIZE)):
        return
    if not backend.client.set(key(_QUIET), 1, nx=True, ex=_SECONDS_BETWEEN_REPORTS):
        return
    body: Any = maybe_signature(request.chord, app=backend.app)
    route = {name: (request.delivery_info or {}).get(name) for name in ("exchange", "routing_key")}
    if not route["exchange"]:
        route = {"queue": route["routing_key"]}
    first = body
    while getattr(first, "tasks", None):  # The name of a chain or a group would say nothing.
        first = maybe_signature(next(iter(first.tasks)), app=backend.app)
    arguments = request.group, first.task, body.id
    backend.app.send_task(CHORD_TASK, arguments, countdown=_GRACE, ignore_result=True, **route)


def fail_if_lost(backend: Any, group_id: str, body: str, body_id: str | None) -> None:
    """Raise ``RejectMessage`` if parts of the chord have ended, but nothing will start its body."""
    key = partial(backend.get_key_for_group, group_id)
    if backend.client.exists(key(_SIZE)) or not backend.client.exists(key(_RESULTS)):
        return
    if not body_id or backend.get_state(body_id) == states.PENDING:
        raise RejectMessage(
            f"{body} will not run. Start its chord again, or call it yourself. The result backend has"
            f" lost the counter of the chord {group_id}"
        )
