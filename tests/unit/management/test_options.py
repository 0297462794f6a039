"""What a repeated option means, in every command."""

import argparse

import pytest
from django.core.management import (
    BaseCommand,
    CommandError,
    call_command,
    get_commands,
    load_command_class,
)

from django_outbox.foundation.libraries.commands import Tuning

pytestmark = pytest.mark.canary

OF_DJANGO = {each.dest for each in BaseCommand().create_parser("", "")._actions}


def load(name):
    return load_command_class(get_commands()[name], name)


def options_of(parser):
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for each in action.choices.values():
                yield from options_of(each)
        elif action.option_strings and action.nargs != 0 and action.dest not in OF_DJANGO:
            yield parser, action


def every_option():
    for name, app in get_commands().items():
        if name.startswith("outbox_") and app.startswith("django_outbox"):
            yield from options_of(load(name).create_parser("", name))


def parsed(line, **keywords):
    """Return the options that the command's ``handle()`` gets."""
    name, *arguments = line.split()
    command, options = load(name), {}
    command.handle = options.update
    call_command(command, *arguments, **keywords)
    return options


def test_no_option_of_any_command_silently_drops_a_value(capsys):
    offenders, commands = [], set()
    for parser, action in every_option():
        commands.add(parser.prog.strip())
        flag, given = action.option_strings[0], argparse.Namespace()
        try:
            for value in ("first", "second"):
                action(parser, given, [value] if action.nargs in ("*", "+") else value, flag)
        except argparse.ArgumentError:
            continue
        has_warned = flag in capsys.readouterr().err
        if getattr(given, action.dest) != ["first", "second"] and not has_warned:
            offenders.append(f"{parser.prog} {flag}")
    assert offenders == []
    assert {"outbox_pause", "outbox_keys destroy", "outbox_webhooks"} <= commands


def test_only_numbers_and_the_addresses_of_monitoring_can_be_overridden():
    tunings = [action for _, action in every_option() if isinstance(action, Tuning)]
    numbers = ("int", "float", "positive", "duration")
    others = {it.dest for it in tunings if getattr(it.type, "__name__", "") not in numbers}
    assert others == {"liveness_file", "readiness_file", "metrics_host"}


@pytest.mark.parametrize(
    "line",
    [
        "outbox_discard --aggregate user:anna --aggregate user:ben",
        "outbox_replay --consumer anna --consumer ben",
        "outbox_erase user:1 --tenant=anna --ten ben",
        "outbox_keys destroy k1 --ring default --ring index",
    ],
)
def test_a_second_value_is_refused_without_being_shown(line):
    with pytest.raises(CommandError, match="only one value") as raised:
        parsed(line)
    assert "anna" not in str(raised.value)


def test_a_replay_refuses_two_consumers_under_different_options():
    with pytest.raises(CommandError, match="different consumers"):
        call_command("outbox_replay", "--all", "--new-consumer=anna", "--consumer=ben")


@pytest.mark.parametrize(
    ("line", "name", "value"),
    [
        ("outbox_discard --error a --error a", "error", "a"),
        ("outbox_relay --batch-size 5 --batch-size 7", "batch_size", 7),
        ("outbox_relay --topics a b --topics c", "topics", ["a", "b", "c"]),
        ("outbox_relay --tasks", "tasks", []),
        ("outbox_keys status -v 0 -v 2", "verbosity", 2),
    ],
)
def test_a_harmless_repeat_is_accepted(line, name, value):
    assert parsed(line)[name] == value


@pytest.mark.parametrize("value", ["north", ["north"]])
@pytest.mark.parametrize(
    ("line", "name"),
    [("outbox_pause", "topic"), ("outbox_consume", "consumers"), ("outbox_keys status", "ignore")],
)
def test_a_keyword_takes_one_value_or_a_list(line, name, value):
    assert parsed(line, **{name: value})[name] == ["north"]
