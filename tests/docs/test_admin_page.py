"""The page about the admin names the permissions and the numbers that the code has."""

from __future__ import annotations

import re
from pathlib import Path

from django.contrib import admin

from django_outbox.admin import OutboxMessageAdmin, search
from django_outbox.encryption.models import KeyFingerprint
from django_outbox.models import ExternalCall, OutboxMessage
from django_outbox.operations.messages.changes import CHUNK
from django_outbox.operations.messages.delivery_lists import SEARCHED

PAGE = (Path(__file__).parents[2] / "docs/howto/admin.md").read_text("utf-8")


def test_every_permission_has_its_row_and_no_other_is_shown() -> None:
    ours = [
        model
        for model in admin.site._registry
        if model._meta.app_label in {"django_outbox", "django_outbox_encryption"}
    ]
    assert {OutboxMessage, KeyFingerprint} < set(ours)
    permissions = [*OutboxMessage._meta.permissions, *ExternalCall._meta.permissions]
    own = {f"django_outbox.{name}" for name, _ in permissions}
    own.add("django_outbox.delete_destination")
    own.add("django_outbox.operate_pause")
    own.add("django_outbox.operate_schedule")
    own.add("django_outbox_encryption.erase_subject")
    views = {f"{model._meta.app_label}.view_{model._meta.model_name}" for model in ours}
    assert set(re.findall(r"`(django_outbox\w*\.\w+)`(?=,| \|)", PAGE)) == own | views


def test_the_numbers_are_the_real_ones() -> None:
    text = " ".join(PAGE.split())
    assert f"dead or among the latest {search.RECENT:,}" in text
    assert (CHUNK, "a thousand messages at a time" in text) == (1_000, True)
    assert f"latest {SEARCHED:,} of all consumers" in text


def test_the_class_that_is_shown_can_be_overridden() -> None:
    assert issubclass(OutboxMessageAdmin, admin.ModelAdmin)
