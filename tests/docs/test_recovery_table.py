"""The manual's table of actions is the one that the code uses."""

from pathlib import Path

from django_outbox.deliveries.recovery.rules import RULES, Rule, Verb
from django_outbox.deliveries.recovery.stages import Stage

PAGE = Path(__file__).parents[2] / "docs" / "recovery.md"
HEADINGS = {"Cancel, Replace": Verb.CANCEL, "Replay to one": Verb.RESEND}


def rules_in(table):
    lines = ([cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines())
    headings, _, *rows = lines
    verbs = [HEADINGS.get(each) or Verb(each.lower()) for each in headings]
    return {
        (Stage(stage.replace(", ", "_")), verb): Rule(cell.removeprefix("if ") or "-")
        for stage, *cells in rows
        for verb, cell in zip(verbs, cells, strict=True)
    }


def test_the_manual_has_the_rule_of_every_action_in_every_stage():
    documented = {}
    for text in PAGE.read_text().replace("`", "").split("\n| Stage ")[1:]:
        documented |= rules_in(text.partition("\n\n")[0])
    assert documented == RULES
    assert len(documented) == len(Stage) * len(Verb)
