"""Every page is named on the front page, and every page that the code names is there."""

from __future__ import annotations

import re
from pathlib import Path

DOCS = Path(__file__).parents[2] / "docs"
LINK = re.compile(r"\[([^\]]+)\]\(([^)#:]+\.md)\)")
FRONT = [(text, DOCS / page) for text, page in LINK.findall((DOCS / "index.md").read_text("utf-8"))]
DECISIONS = DOCS / "decisions"


def test_the_front_page_links_to_every_page_for_users() -> None:
    others = {DOCS / "index.md", *DECISIONS.glob("*.md")}
    assert {page for _, page in FRONT} == {*DOCS.rglob("*.md")} - others


def test_a_decision_is_listed_by_its_title() -> None:
    listed = LINK.findall((DECISIONS / "index.md").read_text("utf-8"))
    decisions = {DECISIONS / page: text for text, page in listed}
    pages = {*DECISIONS.glob("*.md")} - {DECISIONS / "index.md"}
    titles = {page: page.read_text("utf-8").splitlines()[0].removeprefix("# ") for page in pages}
    assert decisions == titles


def test_the_pages_that_the_code_names_exist() -> None:
    root = DOCS.parent
    sources = [root / "pyproject.toml", *(root / "django_outbox").rglob("*.py")]
    sources += [*(root / "example_project").rglob("*.py"), *(root / "deploy").rglob("*.yaml")]
    named = {
        page
        for source in sources
        for page in re.findall(r"(?<![\w/.])docs/[\w/-]+\.md", source.read_text("utf-8"))
    }
    assert len(named) > 10
    assert [page for page in sorted(named) if not (root / page).exists()] == []
