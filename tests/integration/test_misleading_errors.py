"""Errors that point at their real cause, and ways around what a project does not want."""

import sys
from dataclasses import dataclass
from types import SimpleNamespace
from typing import ClassVar

import pytest
from django.core.management import load_command_class
from django.db import transaction

from django_outbox import apps as outbox_apps
from django_outbox.conf import settings_problems
from django_outbox.event_types import adapters
from django_outbox.models import OutboxMessage


def test_a_class_with_a_schema_is_not_told_to_get_one(monkeypatch):
    @dataclass
    class Shipped:
        number: int
        schema: ClassVar[dict] = {"type": "object"}

    monkeypatch.setattr(adapters, "find_spec", lambda name: None)
    with pytest.raises(ValueError, match="pass the topic") as refused:
        adapters._reader(Shipped)
    assert "schema" not in str(refused.value).rpartition("Shipped")[2]


def test_djangos_error_about_a_broken_transaction_is_not_masked(database):
    with transaction.atomic():
        transaction.set_rollback(True)
        with pytest.raises(transaction.TransactionManagementError, match="the 'atomic' block"):
            list(OutboxMessage.objects.all())


@pytest.mark.parametrize(
    "subcommand", ["generate", "wrap k", "status", "export --topic a", "destroy k"]
)
def test_djangos_options_work_before_and_after_a_subcommand(subcommand):
    command = load_command_class("django_outbox.encryption", "outbox_keys")
    parser = command.create_parser("manage.py", "outbox_keys")
    options = "--settings conf --pythonpath src -v 2 --traceback --no-color"
    before = parser.parse_args(f"{options} {subcommand}".split())
    assert (before.settings, before.verbosity, before.traceback) == ("conf", 2, True)
    assert parser.parse_args(f"{subcommand} {options}".split()) == before


def test_an_unrelated_consumers_module_can_be_left_out(tmp_path, monkeypatch, outbox_settings):
    (tmp_path / "chat").mkdir()
    (tmp_path / "chat/__init__.py").touch()
    (tmp_path / "chat/events.py").touch()
    (tmp_path / "chat/consumers.py").write_text("import not_installed")
    monkeypatch.syspath_prepend(tmp_path)
    chat = SimpleNamespace(name="chat", module=__import__("chat"))
    monkeypatch.setattr(outbox_apps, "apps", SimpleNamespace(get_app_configs=lambda: [chat]))
    try:
        with pytest.raises(ModuleNotFoundError, match="AUTODISCOVER_EXCLUDE"):
            outbox_apps._autodiscover()
        del sys.modules["chat.events"]
        outbox_settings(AUTODISCOVER_EXCLUDE=["chat.consumers"], LEASE="invalid")
        outbox_apps._autodiscover()
        assert "chat.events" in sys.modules
    finally:
        for name in ("chat", "chat.events"):
            sys.modules.pop(name, None)


@pytest.mark.parametrize("value", ["chat.consumers", ["chat"], [None], True])
def test_only_modules_that_would_be_imported_can_be_left_out(value, outbox_settings):
    outbox_settings(AUTODISCOVER_EXCLUDE=value)
    [(problem, _)] = settings_problems()
    assert "AUTODISCOVER_EXCLUDE" in problem
