"""Every page is in the sidebar, and every page that the code names is there."""

from __future__ import annotations

import re
from pathlib import Path

DOCS = Path(__file__).parents[2] / "docs"
DECISIONS, INTERNALS = DOCS / "decisions", DOCS / "internals"


def test_the_sidebar_lists_every_page_for_users() -> None:
    trees = (DOCS / "index.md").read_text("utf-8").partition("```{toctree}")[2]
    listed = {DOCS / f"{name}.md" for name in re.findall(r"^[\w/-]+$", trees, re.MULTILINE)}
    # The index of the internals has its own toctree, for its folder and for the decisions.
    nested = {*DECISIONS.glob("*.md"), *INTERNALS.glob("*.md")} - {INTERNALS / "index.md"}
    others = {DOCS / "index.md", *nested}
    assert listed == {*DOCS.rglob("*.md")} - others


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
