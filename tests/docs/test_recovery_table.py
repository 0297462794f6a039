"""The manual's states, and its table of actions, are those that the code uses."""

import re

from django_outbox.deliveries.recovery.rules import RULES, Rule, Verb
from django_outbox.deliveries.recovery.stages import Stage
from django_outbox.operations.messages.outcomes import OUTCOMES
from django_outbox.operations.messages.states import MessageState
from tests.support.pages import section


def rows_in(text):
    return re.findall(r"^\| (.+?) \| (.+?) \|$", text, re.MULTILINE)[2:]


def test_the_manual_has_the_rule_of_every_action_in_every_stage():
    documented = {(stage, verb): Rule.NO for stage in Stage for verb in Verb}
    for stage, actions in rows_in(section("reference/recovery.md", "Stages and actions")):
        for action in actions.replace("replay to one", Verb.REPLAY_ONE).split(", "):
            verb, _, rule = action.removesuffix(")").partition(" (")
            key = Stage(stage.replace(", ", "_")), Verb(verb)
            documented[key] = Rule(rule.removeprefix("if ") or Rule.YES)
    assert documented == RULES


def test_the_states_have_the_labels_of_the_admin():
    rows = rows_in(section("recovery.md", "Find a message"))
    listed = {label for states, _ in rows for label in re.findall(r"\*(.+?)\*", states)}
    outcomes = set(OUTCOMES) - {MessageState.WAITING, MessageState.OTHER_KIND}
    badges = [
        MessageState.UNHANDLED,
        MessageState.STOPPED,
        MessageState.EXPIRED,
        MessageState.REVOKED,
    ]
    assert listed == {str(each.label) for each in [*outcomes, *badges]}
