"""Sphinx: ``sphinx-build -W -b html docs docs/_build``."""

from __future__ import annotations

import argparse
import re
from collections.abc import Iterator
from typing import Any

import django
from django.conf import settings
from django.core.management import get_commands, load_command_class
from django.core.management.base import BaseCommand
from docutils import nodes
from sphinx.application import Sphinx
from sphinx.util.docutils import SphinxDirective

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

_OF_DJANGO = {action.dest for action in BaseCommand().create_parser("manage.py", "x")._actions}


class Command(SphinxDirective):
    """A management command as its parser describes it: its help, then each option."""

    required_arguments = 1

    def run(self) -> list[nodes.Node]:
        (name,) = self.arguments
        command = load_command_class(get_commands()[name], name)
        options = nodes.definition_list()
        for option, meaning in _options(command.create_parser("manage.py", name)):
            term = nodes.term("", "", nodes.literal("", option))
            options += nodes.definition_list_item(
                "", term, nodes.definition("", nodes.paragraph("", meaning))
            )
        return [nodes.paragraph("", command.help), options]


def _options(parser: argparse.ArgumentParser, prefix: str = "") -> Iterator[tuple[str, str]]:
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for name, subparser in action.choices.items():
                yield from _options(subparser, f"{name} ")
        elif action.dest not in _OF_DJANGO and action.help != argparse.SUPPRESS:
            name = action.option_strings[-1] if action.option_strings else action.dest
            yield prefix + name, action.help or " or ".join(action.choices or ())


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


def setup(app: Sphinx) -> None:
    app.add_directive("command", Command)
    app.connect("html-page-context", wrap_long_names)
