"""The built documentation, as a reader with a laptop sees it."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
from playwright.sync_api import Browser

from tests.support import services

DOCS = Path(__file__).parents[2] / "docs"

#: Returns the first row of each table that does not fit, and the address of each missing picture.
FAULTS = """() => [
    ...[...document.querySelectorAll("article table")]
        .filter(table => table.offsetWidth > table.closest("article").offsetWidth + 1)
        .map(table => table.rows[0].innerText),
    ...[...document.images].filter(image => !image.naturalWidth).map(image => image.src),
]"""


@pytest.fixture
def html(tmp_path: Path) -> Path:
    """Build the documentation, and return its folder."""
    if not find_spec("sphinx"):
        services.do_without("Sphinx is in the dependency group 'docs'")
    env = {name: value for name, value in os.environ.items() if name != "DJANGO_SETTINGS_MODULE"}
    subprocess.run([sys.executable, "-m", "sphinx", "-q", DOCS, tmp_path], env=env, check=True)
    return tmp_path


@pytest.mark.full
@pytest.mark.timeout(900)
def test_no_table_is_cut_off_and_no_picture_is_missing(chromium: Browser, html: Path) -> None:
    page = chromium.new_page(viewport={"width": 1280, "height": 900})
    faults = {}
    for source in sorted(DOCS.rglob("*.md")):
        name = source.relative_to(DOCS).with_suffix(".html")
        if not re.search("<table|<img", (html / name).read_text("utf-8")):
            continue
        page.goto((html / name).as_uri(), timeout=0)
        if found := page.evaluate(FAULTS):
            faults[name.as_posix()] = found
    assert faults == {}

    page.evaluate(
        """() => document.querySelector("article").insertAdjacentHTML(
            "beforeend", "<table><tr><td><div style='width: 2000px'>Too wide</div></table>")"""
    )
    assert [each.strip() for each in page.evaluate(FAULTS)] == ["Too wide"]
