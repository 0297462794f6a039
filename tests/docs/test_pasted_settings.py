"""The set-up is written once, and following one page never undoes another."""

import re
from ast import literal_eval

import pytest

from django_outbox.conf import DATABASE_PUBLISHER, outbox_settings, settings_problems
from tests.support.offenders import check_each
from tests.support.pages import DOCS, set_up, set_up_keys

BLOCK = re.compile(r"^```(?:\{code-block\} )?python\n(?::caption:.*?\n\n)?(.*?)^```", re.M | re.S)
CHANGES = re.compile(r"^ *(OUTBOX\w*(?: =|\[|\.)|INSTALLED_APPS \+=)", re.M)
ASSIGNS = re.compile(r"^ *OUTBOX(_ENCRYPTION)? =", re.M)
#: These pages create new projects.
OTHER_PROJECTS = {"share-events", "two-services"}


def settings_in(text):
    blocks = BLOCK.findall(text)
    # A block that imports the settings is a separate module for tests.
    return [code for code in blocks if CHANGES.search(code) and "settings import *" not in code]


STORY, TWO_SERVICES = (
    (DOCS.parent / "README.md").read_text("utf-8").split("\n## Send events to another")
)
README = settings_in(STORY)
PAGES = {
    page.stem: "".join(blocks)
    for page in sorted(DOCS.rglob("*.md"))
    if page.stem not in {"start", *OTHER_PROJECTS}
    and (blocks := settings_in(page.read_text("utf-8")))
}
PAGES["django-tasks"] = PAGES["rabbitmq"] + PAGES["django-tasks"]  # Its queue needs the broker.


@pytest.fixture
def paste(monkeypatch, tmp_path):
    for variable in re.findall(r'environ\["(\w+)"\]', "".join(PAGES.values())):
        monkeypatch.setenv(variable, "amqp://example")
    monkeypatch.setattr("django.conf.global_settings.STORAGES", {})  # A guide adds to it.

    def paste(*pages):
        names = {"INSTALLED_APPS": [], "DATABASES": {"default": {}}, "DEBUG": True}
        names |= {"BASE_DIR": tmp_path, "CELERY_BROKER_URL": "amqp://example"}
        exec("".join([*README, *(PAGES[page] for page in pages)]), names)
        assert len(set(names["INSTALLED_APPS"])) == len(names["INSTALLED_APPS"])
        return {name: value for name, value in names.items() if name.startswith("OUTBOX")}

    return paste


def undone(before, after, path=""):
    """Return the paths of the values that were removed or replaced."""
    if isinstance(before, dict) and isinstance(after, dict):
        return [it for key in before for it in undone(before[key], after.get(key), f"{path}/{key}")]
    if isinstance(before, list) and isinstance(after, list):
        return [path for each in before if each not in after]
    return [] if before == after else [path]


def test_only_the_set_up_assigns_the_settings_and_the_readme_repeats_it():
    assert [page for page, code in PAGES.items() if ASSIGNS.search(code)] == []
    repeated = [code.partition("\n")[2] for code in README if ASSIGNS.search(code)]
    assert repeated == [set_up(celery=True), set_up_keys()]


def test_the_readme_has_the_lines_by_which_the_two_services_differ_from_the_set_up():
    [lines] = settings_in(TWO_SERVICES)
    page = (DOCS / "two-services.md").read_text("utf-8")
    services = re.findall(r'^    "CELERY": (.+),$', page, re.M)
    for line, shown in zip(lines.splitlines(), services, strict=True):
        names = {"INSTALLED_APPS": []}
        exec(set_up(celery=True) + line, names)
        assert names["OUTBOX"]["CELERY"] == literal_eval(shown) | {"APP": "shop.celery:app"}


def test_a_page_only_adds_to_the_readme_and_to_any_other_page(paste):
    def check(page):
        for earlier in PAGES.keys() - {page}:
            assert undone(paste(earlier), paste(earlier, page)) == [], earlier

    check_each(check, PAGES)


def test_the_settings_are_valid_and_the_readme_still_gets_its_event(paste, settings):
    def check(page):
        pages = ["kafka", page] if page == "debezium" else [page]
        settings.OUTBOX = paste(*pages)["OUTBOX"]
        assert settings_problems() == []
        [alias] = outbox_settings().routes.route_for("invoice.issued").publishers
        tasks = outbox_settings().publishers[alias].options.get("TASKS")
        assert outbox_settings().publishers["default"].backend == DATABASE_PUBLISHER
        assert alias == "default" or tasks == {"invoice.*": "ledger.book_invoice"}

    check_each(check, sorted(PAGES.keys() - {"several-databases"}))
