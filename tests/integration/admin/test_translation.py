"""All text of the admin is marked for translation."""

from __future__ import annotations

import ast
import re
from datetime import timedelta
from html import unescape
from pathlib import Path

import pytest
from django.contrib import admin
from django.contrib.auth.models import User
from django.urls import reverse
from django.utils import translation

import django_outbox
from django_outbox.admin import actions, bulk
from django_outbox.foundation.logs.times import in_words
from django_outbox.models import OutboxMessage, RelayProcess
from django_outbox.webhooks.outgoing.policy import ErrorClass
from tests.integration.admin.conftest import LIST, make, one_in_every_state

PACKAGE = Path(django_outbox.__file__).parent
_SHOWN_ATTRIBUTES = r'\b(?:aria-label|title|placeholder|alt|data-label)="([^"]*)"|type="submit"(?![^>]*name=)[^>]*\bvalue="([^"]*)"'
#: Names that are the same in every language.
_NAMES = {"Idempotency-Key"}
#: Stored values and codes that the pages show.
_DATA = {
    "admin",
    "dead",
    "discarded",
    "default",
    "invoice",
    "host",
    "tenant",
    "acme",
    "task",
    "UTC",
}
_DATA |= {each.value for each in ErrorClass}
#: Django's own templates do not translate these alternative texts of icons.
_OF_DJANGO = {"Search", "True", "False"}


def visible_text(html):
    html = re.sub(r"<(script|style|svg|code|pre)\b.*?</\1>", " ", html, flags=re.DOTALL)
    attributes = ["".join(found) for found in re.findall(_SHOWN_ATTRIBUTES, html)]
    return unescape("\n".join([re.sub(r"<[^>]*>", "\n", html), *attributes]))


def words_in(text):
    return set(re.findall(r"(?<![\w.*-])[A-Za-z][A-Za-z-]+(?![\w-]|\.[\w*])", text)) - _NAMES


def test_templates_have_no_text_outside_translation_tags():
    found = {}
    for path in PACKAGE.rglob("templates/**/*.html"):
        source = re.sub(
            r"{% block bodyclass %}.*?{% endblock %}"
            r"|{% (comment|blocktranslate)\b.*?{% end\1 %}|{%.*?%}|{{.*?}}|{#.*?#}",
            " ",
            path.read_text("utf-8"),
            flags=re.DOTALL,
        )
        found[str(path.relative_to(PACKAGE))] = words_in(visible_text(source))
    assert len(found) > 20
    assert {name: words for name, words in found.items() if words} == {}


@pytest.mark.slow
def test_labels_and_messages_in_python_are_no_plain_strings():
    shown = {"label", "help_text", "description", "verbose_name", "title"}
    found = []
    for path in [
        *PACKAGE.glob("admin/*.py"),
        *PACKAGE.rglob("*admin.py"),
        *PACKAGE.rglob("forms.py"),
    ]:
        for call in ast.walk(ast.parse(path.read_text("utf-8"))):
            if isinstance(call, ast.Call):
                texts = [each.value for each in call.keywords if each.arg in shown]
                if getattr(call.func, "attr", "") == "message_user":
                    texts.append(call.args[1])
                found += [
                    f"{path.name}:{each.lineno}"
                    for each in texts
                    if isinstance(each, ast.Constant | ast.JoinedStr)
                    and words_in(ast.unparse(each).lstrip("f"))
                ]
    assert found == []


@pytest.fixture
def pseudo_locale(monkeypatch):
    """Translate every text by putting it in brackets."""
    for name in ("gettext", "ngettext", "pgettext", "npgettext"):
        real = getattr(translation._trans, name)
        monkeypatch.setattr(
            translation._trans, name, lambda *args, real=real: f"⟦{real(*args)}⟧" if args[0] else ""
        )


def test_the_units_of_durations_are_translated(pseudo_locale):
    shown = [in_words(timedelta(seconds=each)) for each in (0.5, 90, 90_000)]
    assert shown == ["⟦500 ms⟧", "⟦1 min⟧ ⟦30 s⟧", "⟦1 d⟧ ⟦1 h⟧"]


@pytest.mark.thorough
def test_pages_in_a_pseudo_locale_show_only_translated_text_and_data(
    database, client, pseudo_locale, monkeypatch
):
    monkeypatch.setattr(actions, "CHUNK", 1)
    monkeypatch.setattr(bulk, "SECONDS", 0)
    one_in_every_state(), make(), RelayProcess.objects.create(name="1")
    client.force_login(User.objects.create_superuser("admin"))
    form = {"filters": "?state=dead"}
    pages = [
        client.post(f"{LIST}act/discard/", form),
        client.post(f"{LIST}act/discard/", {**form, "confirmed": "1", "reason": "1"}, follow=True),
    ]
    addresses = [f"{LIST}dashboard/", f"{LIST}dashboard/panel/", f"{LIST}?state=dead&topic=a.*"]
    for model in admin.site._registry:
        # The page of keys reads every database, and this test may use only one.
        if model._meta.app_label in {"django_outbox", "django_outbox_webhooks"}:
            name = f"admin:{model._meta.app_label}_{model._meta.model_name}"
            addresses.append(reverse(f"{name}_changelist"))
    addresses += [f"{LIST}{each.pk}/change/" for each in OutboxMessage.objects.all()]
    pages += [client.get(address, follow=True) for address in addresses]

    found = {}
    for page in pages:
        assert page.status_code == 200
        content = page.text.partition('id="content"')[2].partition(">")[2] or page.text
        text, count = visible_text(content), 1
        while count:
            text, count = re.subn(r"⟦[^⟦⟧]*⟧", " ", text)
        found[page.request["PATH_INFO"]] = words_in(text) - _DATA - _OF_DJANGO
    assert {address: words for address, words in found.items() if words} == {}
