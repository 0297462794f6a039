"""The functions that a project's ``celery.py`` uses to connect its Celery app to the outbox.

That module is imported before Django's settings are loaded, so code that needs the settings is
imported lazily.
"""

from __future__ import annotations

import traceback
from functools import partial
from typing import Any

from celery import Celery
from celery.app.amqp import AMQP
from celery.signals import task_postrun, task_prerun
from django.apps import apps
from django.core import checks
from kombu.utils.objects import cached_property

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.names import WAKE_UP_TASK
from django_outbox.brokers.celery.state import durable_apps, running_handler, uses_outbox
from django_outbox.conf import CALL_ROUTE, add_route
from django_outbox.durable.calls.origin import enter_origin, leave_origin
from django_outbox.durable.calls.task_classes import OutboxTask, adapt
from django_outbox.encryption.hooks import call_markers
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.foundation.startup.installation import check_app_is_installed
from django_outbox.messages.policies import PublisherConfig

#: The base classes that Celery itself gives to tasks.
_STOCK_TASKS = ("celery.app.task:Task", "celery.contrib.django.task:DjangoTask")
#: Maps the app that sends its task calls through the outbox to the file and line that set it up. It
#: has at most one entry.
_installed: dict[Celery, tuple[str, int]] = {}


class OutboxCelery(Celery):
    """A Celery app whose task calls commit or roll back with the surrounding transaction.

    Write ``OutboxCelery("project")`` instead of ``Celery("project")``. It takes the same arguments
    as ``Celery``, and calls ``send_through_outbox`` on itself.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        if kwargs.get("amqp") is not OutboxAMQP:  # Otherwise, this is a copy in a spawned process.
            send_through_outbox(self)


def send_through_outbox(app: Celery) -> None:
    """Make the app's task calls commit or roll back with the surrounding transaction.

    Each call is stored in the outbox, and a relay later sends it as Celery would have.
    ``OUTBOX["CELERY"]`` decides what happens to calls outside a transaction, and which tasks are
    excluded.

    :param app: The project's Celery app. Call this function in the module that creates the app.
    :raises ImproperlyConfiguredOutbox: Another Celery app already uses the outbox.
    """
    caller = _caller(app)
    for known, (path, line) in _installed.items():
        # An app with the same name from the same line of code means that its module was reloaded.
        if app is not known and (app.main, caller) != (known.main, (path, line)):
            raise ImproperlyConfiguredOutbox(
                f"The Celery app {app.main!r} cannot use the outbox, because the app {known.main!r}"
                f" already does ({path}, line {line}). Relays support only one app, so use a plain"
                " Celery app for the other."
            )
    _installed.clear()
    _installed[app] = caller
    anything: Any = app  # The type stubs lack the class attribute that is set below.
    compat.replace_class(app, "amqp", partial(_extended, mixin=_SendsThroughOutbox))
    if compat.task_class(app) in _STOCK_TASKS:
        anything.task_cls = OutboxTask
    compat.forget_cached_classes(app)
    intercept_sending(app)
    checks.register(_check_app_is_installed, "django_outbox")
    backend = "django_outbox.durable.calls.publisher.CallPublisher"
    add_route(CALL_ROUTE, PublisherConfig(backend, {"APP": app}))


def intercept_sending(app: Any) -> None:
    """Let this package decide whether each of the app's task calls is stored or sent."""
    intercept_messages(app)
    compat.for_every_task(app, adapt)
    compat.for_every_backend(app, compat.subscribe_late)
    task_prerun.connect(enter_origin)
    task_postrun.connect(leave_origin)


def intercept_messages(app: Any) -> None:
    """Let this package see the app's task messages, and leave its tasks and its backend as they are."""
    compat.replace_class(app, "amqp", partial(_extended, mixin=_Intercepts))


def _caller(app: Celery) -> tuple[str, int]:
    """Return the file and line of the project's code that set up the app, skipping constructors."""
    return next(
        (frame.f_code.co_filename, line)
        for frame, line in traceback.walk_stack(None)
        if frame.f_globals is not globals() and frame.f_locals.get("self") is not app
    )


class _Intercepts:
    """A mixin for the class of ``app.amqp``, through which Celery sends every task message."""

    app: Any

    @cached_property
    def send_task_message(self) -> Any:
        sender: Any = super()
        return partial(_send_task_message, self.app, sender.send_task_message)


class _SendsThroughOutbox(_Intercepts):
    """Also stores the calls of tasks that are not durable, until a relay sends them."""

    sends_through_outbox = True


class InterceptingAMQP(_Intercepts, AMQP):
    """Celery's ``app.amqp`` class, extended to store the calls of handlers and of durable tasks."""


class OutboxAMQP(_SendsThroughOutbox, InterceptingAMQP):
    """Celery's ``app.amqp`` class, extended to send task messages through the outbox."""


def _extended(amqp_cls: Any, mixin: type) -> Any:
    AMQP.send_task_message  # noqa: B018 - without it, every call would silently bypass the mixin
    if issubclass(amqp_cls, mixin):
        return amqp_cls
    if amqp_cls in (AMQP, InterceptingAMQP):  # A spawned process must be able to import the class.
        return InterceptingAMQP if mixin is _Intercepts else OutboxAMQP
    return type(amqp_cls.__name__, (mixin, amqp_cls), {})


def _send_task_message(
    app: Any, send: Any, producer: Any, name: str, message: Any, **options: Any
) -> Any:
    __traceback_hide__ = True
    for mark in call_markers:  # The call may be sent after its caller has ended.
        mark(name, message.headers)
    route = partial(_store_or_send, app, send, producer, name, message, options)
    if _is_for_other_broker(app, producer, name):
        from django_outbox.durable.calls.other_broker import send_to_other_broker

        route = partial(send_to_other_broker, app, send, producer, name, message, options)
    elif handler := running_handler.get():
        route = partial(handler.route, route, app, send, producer, name, message, options)
    if apps.models_ready and app in durable_apps:
        from django_outbox.durable.run import sending

        return sending(name, message, route)
    return route()


def _is_for_other_broker(app: Any, producer: Any, name: str) -> bool:
    may_be_stored = running_handler.get() or app in durable_apps or uses_outbox(app)
    if not (may_be_stored and apps.models_ready) or name == WAKE_UP_TASK:
        return False
    from django_outbox.durable.calls.other_broker import is_for_other_broker

    return is_for_other_broker(app, name, producer.connection)


def _store_or_send(
    app: Any, send: Any, producer: Any, name: str, message: Any, options: Any
) -> Any:
    __traceback_hide__ = True
    # If Django is not set up, as in `celery call`, there is no outbox and no transaction.
    if apps.models_ready and name != WAKE_UP_TASK:
        if app in durable_apps:
            from django_outbox.durable.storing import store_if_durable

            if store_if_durable(app, send, producer, name, message, options):
                return None
        if uses_outbox(app):
            from django_outbox.durable.calls.storing import send_task_message

            return send_task_message(app, send, producer, name, message, **options)
    return send(producer, name, message, **options)


def _check_app_is_installed(**kwargs: Any) -> list[checks.Error]:
    """Return an error if ``django_outbox`` is missing from ``INSTALLED_APPS``.

    The library's other system checks do not run in that case.
    """
    return check_app_is_installed("The Celery app sends its task calls through the outbox")
