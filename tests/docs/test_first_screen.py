"""A reader who starts from the README finds each common recipe, without building the docs."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text("utf-8")
LINKS = dict(re.findall(r"\[([^\]]+)\]\((docs/[^)#]+\.md)[^)]*\)", README))
SCREEN = 45
#: The words of the README's link, and code that its page must show.
RECIPES = {
    "Run the relay from Celery beat": ["add_periodic_tasks(app)"],
    "Handle events with Celery tasks": ['"APP"', "ConsumerTask", "topics=", "shop beat"],
    "Encrypt a field and search it": ["KEYRINGS", "BlindIndexField(", "outbox_keys generate"],
    "Rotate keys": ["outbox_keys generate", "outbox_reencrypt"],
    "Requeue failed messages": ["outbox_dead_letters --requeue", "outbox_requeue"],
    "Run a nightly task": ["@task", "cron="],
    "Close an account": ["ERASURE_JOURNAL", "subject=", "is_active=False", "manage.py migrate"],
    "Upgrade": ["pip install", "manage.py migrate"],
}


@pytest.mark.parametrize("words", RECIPES)
def test_a_recipe_is_one_link_away_and_on_the_first_screen(words):
    screen = "\n".join((ROOT / LINKS[words]).read_text("utf-8").splitlines()[:SCREEN])
    code = "".join(screen.split("```")[1::2])
    assert [each for each in RECIPES[words] if each not in code] == []


@pytest.mark.parametrize("page", sorted(set(LINKS.values())))
def test_a_linked_page_has_no_block_that_only_sphinx_can_fill(page):
    directives = re.findall(r"^```\{([\w-]+)\}", (ROOT / page).read_text("utf-8"), re.MULTILINE)
    assert set(directives) <= {"code-block", "toctree"}


def test_the_deployment_guide_links_to_every_file():
    page = (ROOT / "docs/howto/deploy.md").read_text("utf-8")
    files = {each for each in (ROOT / "deploy").rglob("*") if each.is_file()}
    linked = {ROOT / each for each in re.findall(r"\]\(\.\./\.\./(deploy/[^)]+)\)", page)}
    assert linked == files - {ROOT / "deploy/Dockerfile.dockerignore"}
