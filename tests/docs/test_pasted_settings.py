"""A guide's settings can be pasted below those of the README."""

import re

import pytest

from tests.support.pages import DOCS

BLOCK = re.compile(r"^```(?:\{code-block\} )?python\n(?::caption:.*?\n)?(.*?)^```", re.M | re.S)
SETS_UP = re.compile(r"^ *(OUTBOX =|OUTBOX\[.PUBLISHERS.\] =|INSTALLED_APPS \+=)", re.M)
#: These guides start from projects without the package.
OTHER_PROJECTS = {"celery-project.md", "durable-tasks.md", "share-events.md"}


def settings_in(page):
    return [code for code in BLOCK.findall(page.read_text("utf-8")) if SETS_UP.search(code)]


@pytest.mark.parametrize(
    "code",
    [
        pytest.param(code, id=page.stem)
        for page in sorted(DOCS.glob("howto/*.md"))
        if page.name not in OTHER_PROJECTS
        for code in settings_in(page)
    ],
)
def test_the_celery_app_stays_and_no_app_is_installed_twice(code, monkeypatch, tmp_path):
    for variable in re.findall(r'env[.\w]*\("(\w+)"\)', code):
        monkeypatch.setenv(variable, "example")
    monkeypatch.setattr("django.conf.global_settings.STORAGES", {})  # A guide adds to it.
    names = {"INSTALLED_APPS": [], "BASE_DIR": tmp_path, "CELERY_BROKER_URL": "memory://"}
    exec("".join([*settings_in(DOCS.parent / "README.md"), code]), names)
    assert names["OUTBOX"]["CELERY"]["APP"] == "shop.celery:app"
    assert len(set(names["INSTALLED_APPS"])) == len(names["INSTALLED_APPS"])
