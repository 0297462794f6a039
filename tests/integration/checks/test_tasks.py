"""What is wrong with the setting ``TASKS`` shows on any Django: nothing here runs a task."""

from __future__ import annotations

from typing import Any

import pytest


@pytest.fixture
def tasks(settings: Any) -> Any:
    def configure(options: Any, backend: str = "django_outbox.django_tasks.OutboxBackend") -> None:
        settings.TASKS = {"default": {"BACKEND": backend, "OPTIONS": options}}

    return configure


def test_right_options_and_those_of_other_backends_get_no_message(tasks, ids):
    tasks({"SEAL": True})
    assert ids() == []
    tasks({"queue": "x"}, "project.tasks.Backend")
    assert ids() == []


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ({"SEALED": True}, "Did you mean 'SEAL'?"),
        ({"SEAL": "yes"}, "True"),
        (["SEAL"], "dict"),
    ],
)
def test_a_wrong_option_is_told_what_would_be_right(options, advice, tasks, run_checks):
    tasks(options)
    (message,) = run_checks()
    assert message.id == "django_outbox.E043"
    assert message.msg.startswith("TASKS['default']['OPTIONS']")
    assert advice in message.msg


def test_arguments_cannot_be_sealed_without_a_key(tasks, ids, settings):
    tasks({"SEAL": True})
    settings.OUTBOX_ENCRYPTION = {}
    assert "django_outbox.E009" in ids()


def test_a_setting_of_that_name_may_be_anybodys(settings, ids):
    settings.TASKS = ["wash up"]
    assert ids() == []
