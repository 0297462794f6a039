"""Print what this package has replaced in other packages, in a process of its own."""

import inspect
import logging
import sys
from contextlib import suppress
from functools import partial
from importlib import import_module

HOSTS = ("django", "rest_framework", "django_filters", "django_mongodb_backend", "celery", "kombu")
USUAL_MODULES = """
    django.contrib.admin.helpers django.contrib.admin.templatetags.admin_list
    django.contrib.admin.views.main django.core.management.commands.makemigrations
    django.core.management.commands.migrate rest_framework.filters rest_framework.serializers
    django.core.serializers.xml_serializer django.db.backends.postgresql.schema
    django_filters celery.app.task
"""


def is_ours(value):
    for wrapped in ("func", "__func__", "fget"):  # Descriptors and partials.
        if inspect.ismethoddescriptor(value) or isinstance(value, property):
            value = getattr(value, wrapped, value)
    if inspect.isfunction(value):  # functools.wraps() hides the name, but not the globals.
        module = value.__globals__.get("__name__", "")
    else:
        module = (value if issubclass(type(value), type) else type(value)).__module__
    return str(module).startswith("django_outbox")


def holds_ours(value):
    if type(value) is dict:
        return any(map(is_ours, value.values()))
    return any(map(is_ours, value)) if type(value) in (list, tuple) else is_ours(value)


def patched():
    from django.contrib import admin
    from django.db import connection

    for name in USUAL_MODULES.split():
        with suppress(ImportError):
            import_module(name)
    connection.ensure_connection()
    for module in [each for name, each in sys.modules.items() if name.split(".")[0] in HOSTS]:
        short = module.__name__.rpartition(".")[2]
        for name, value in list(vars(module).items()):
            if is_ours(value):
                yield f"{short}.{name}"
            elif issubclass(type(value), type) and value.__module__ == module.__name__:
                owner = f"{short}.{name}" if name == "Command" else value.__name__
                yield from (f"{owner}.{key}" for key, v in vars(value).items() if holds_ours(v))
    yield from (
        f"AdminSite.{name}" for name, each in vars(admin.site._wrapped).items() if is_ours(each)
    )
    for logger in [logging.root, *logging.root.manager.loggerDict.values()]:
        added = [*getattr(logger, "filters", ()), *getattr(logger, "handlers", ())]
        if holds_ours(added) and not logger.name.startswith("django_outbox"):
            yield logger.name
    others = {
        "logging.getLogRecordFactory": logging.getLogRecordFactory(),
        "LogRecord.getMessage": logging.LogRecord.getMessage,
        "logging.getLoggerClass": logging.getLoggerClass(),
        "sys.excepthook": sys.excepthook,
        "sys.meta_path": sys.meta_path,
        "connection.execute_wrappers": connection.execute_wrappers,
    }
    yield from (name for name, value in others.items() if holds_ours(value))


def patched_objects(**objects):
    """Yield the attributes of these objects that hold something of ours, and the classes we have swapped."""
    for label, each in objects.items():
        if any(map(is_ours, type(each).__mro__)):
            yield f"{label}.__class__"
            continue
        for name, value in vars(each).items():
            if holds_ours(value.func if type(value) is partial else value) and "outbox" not in name:
                yield f"{label}.{name}"
