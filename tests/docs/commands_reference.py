"""Write the commands' options into their reference: ``python -m tests.docs.commands_reference``."""

import argparse
import re
from pathlib import Path

import django
from django.conf import settings
from django.core.management import get_commands, load_command_class
from django.core.management.base import BaseCommand

PATH = Path(__file__).parents[2] / "docs/reference/commands.md"
GENERATED = re.compile(r"(<!-- options of (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)
#: The page explains this option once, in its introduction.
IN_INTRODUCTION = "The alias of the outbox's database. Default: all of OUTBOX['DATABASES']."


def options(parser, prefix=""):
    of_django = {action.dest for action in BaseCommand().create_parser("manage.py", "x")._actions}
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for name, subparser in action.choices.items():
                yield from options(subparser, f"{name} ")
        elif action.dest not in of_django and action.help != argparse.SUPPRESS:
            name = action.option_strings[-1] if action.option_strings else action.dest
            yield prefix + name, action.help


def names_of(parser):
    """Return a list of the options' names, with one item for each subcommand."""
    by_subcommand = {}
    for option, meaning in options(parser):
        subcommand, _, name = option.rpartition(" ")
        if meaning != IN_INTRODUCTION:
            by_subcommand.setdefault(subcommand, []).append(f"`{name}`")
    lines = []
    for subcommand, names in by_subcommand.items():
        label = f"`{subcommand}`" if subcommand else "Options"
        lines.append(f"- {label}: {', '.join(names)}\n")
    return "".join(lines)


def with_current_options(page):
    """Return the page with the names of each command's options."""

    def listed(found):
        name = found[2]
        parser = load_command_class(get_commands()[name], name).create_parser("manage.py", name)
        return f"{found[1]}\n{names_of(parser)}\n{found[3]}"

    return GENERATED.sub(listed, page)


if __name__ == "__main__":
    apps = ["django_outbox", "django_outbox.encryption", "django_outbox.webhooks"]
    settings.configure(INSTALLED_APPS=["django.contrib.contenttypes", *apps])
    django.setup()
    PATH.write_text(with_current_options(PATH.read_text("utf-8")), "utf-8")
