"""Sphinx: ``sphinx-build -W -b html docs docs/_build``."""

from __future__ import annotations

import re
from typing import Any

import django
from django.conf import settings
from sphinx.application import Sphinx

from django_outbox import __version__

settings.configure(
    INSTALLED_APPS=[
        "django.contrib.contenttypes",
        "django_outbox",
        "django_outbox.encryption",
        "django_outbox.webhooks",
    ],
)
django.setup()

project = "django-transactional-outbox"
copyright = "the django-transactional-outbox authors"  # noqa: A001 - Sphinx's name for it
release = version = __version__

extensions = ["myst_parser", "sphinx.ext.autodoc"]
myst_enable_extensions = ["colon_fence", "deflist", "attrs_inline"]
myst_heading_anchors = 3
exclude_patterns = ["_build"]
nitpicky = True
nitpick_ignore_regex = [("py:.*", ".*")]  # types in signatures lead nowhere

html_theme = "furo"
html_title = f"{project} {release}"
html_copy_source = False

_TABLE = re.compile(r"<table.*?</table>", re.DOTALL)
#: A long word of code, which Sphinx keeps on one line.
_LONG_WORD = re.compile(r'<span class="pre">([^<]{22,})</span>')


def wrap_long_names(
    app: Sphinx, page: str, template: str, context: dict[str, Any], doctree: object
) -> None:
    """Let long names in tables wrap after a separator, so that the tables fit the page."""

    def breakable(word: re.Match[str]) -> str:
        return re.sub(r"(?<=[_./,=(\[])", "<wbr>", word[1])

    if "body" in context:
        context["body"] = _TABLE.sub(lambda t: _LONG_WORD.sub(breakable, t[0]), context["body"])


def link_changelog(app: Sphinx, page: str, source: list[str]) -> None:
    """Offer the changelog as a download, because it is not a page of the site."""
    source[0] = source[0].replace("](../../CHANGELOG.md)", "](path:../../CHANGELOG.md)")


def setup(app: Sphinx) -> None:
    app.connect("source-read", link_changelog)
    app.connect("html-page-context", wrap_long_names)
