"""The reference of the settings says what the code does: every key, and its real default."""

from __future__ import annotations

import re
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

from django_outbox.conf import outbox_settings, settings_problems
from tests.support.offenders import check_each

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "settings.md"
ROW = re.compile(r"^\| `([A-Z_]+)` \| [^|]+ \| `([^|]+)` \| [^|]+ \|$", re.MULTILINE)
DEFAULTS = dict(ROW.findall(PAGE.read_text(encoding="utf-8")))
#: Not a literal, or nothing that the settings object keeps.
DERIVED = {"SHOW_ERROR_DETAILS", "SOURCE", "TOPOLOGY"}


def literal(text: str) -> Any:
    """The value of a default as the page writes it."""
    return eval(text, {"__builtins__": {}, "timedelta": timedelta})


def test_every_key_stands_in_the_reference_and_no_other(settings: Any) -> None:
    settings.OUTBOX = {"no such key": 1}
    [(_, hint)] = settings_problems()
    known = set(hint.removeprefix("Known keys: ").rstrip(".").split(", "))
    assert set(DEFAULTS) == known


def test_the_default_in_the_reference_is_the_default(settings):
    def check(key):
        settings.OUTBOX = {}
        untouched = outbox_settings()
        settings.OUTBOX = {key: literal(DEFAULTS[key])}
        if key == "MAX_MESSAGE_BYTES":  # Only if it is set does it apply to durable calls.
            untouched = replace(untouched, max_call_bytes=untouched.max_message_bytes)
        if key == "PUBLISHERS":  # A project that names the publisher runs its own workers.
            untouched = replace(untouched, relay_handles_deliveries=False)
        assert outbox_settings() == untouched

    check_each(check, sorted(DEFAULTS.keys() - DERIVED))


def test_the_first_part_of_the_url_configuration_is_the_default_source(settings: Any) -> None:
    settings.OUTBOX = {}
    settings.ROOT_URLCONF = "shop.urls"
    assert outbox_settings().source == "/shop"
