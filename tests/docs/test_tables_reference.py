"""The reference lists every table of the package, with the default periods of pruning."""

import re
from dataclasses import fields
from pathlib import Path

from django.apps import apps

from django_outbox.conf import OutboxSettings
from django_outbox.webhooks.conf import WebhookSettings

PAGE = (Path(__file__).parents[2] / "docs/reference/tables.md").read_text("utf-8")


def test_every_table_is_listed_once():
    models = [each for each in apps.get_models() if each.__module__.startswith("django_outbox.")]
    listed = re.findall(r"^\| `(\w+)` \|", PAGE, re.MULTILINE)
    assert sorted(listed) == sorted(model._meta.db_table for model in models)


def test_every_retention_period_is_shown_with_its_default():
    retention, webhooks = OutboxSettings().retention, WebhookSettings()
    defaults = {f'"{each.name}"': getattr(retention, each.name) for each in fields(retention)}
    defaults["ATTEMPT_RETENTION"] = webhooks.attempt_retention
    defaults["REPLAY_RETENTION"] = webhooks.replay_retention
    shown = re.findall(r'`("\w+"|\w+_RETENTION)` \(([^)]+)\)', PAGE)
    assert set(shown) == {
        (name, f"{period.days} days" if period else "never") for name, period in defaults.items()
    }
