"""A reader who starts from the README finds each common recipe, without building the docs."""

import re
from pathlib import Path

from django.utils.text import slugify

from tests.support.offenders import check_each

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text("utf-8")
LINKS = {
    words.lower(): (page, anchor)
    for words, page, anchor in re.findall(r"\[([^\]]+)\]\((docs/[^)#]+\.md)#?([^)]*)\)", README)
}
SCREEN = 45
#: The words of the README's link, and code that its page must show.
RECIPES = {
    "Run the relay from Celery beat": ["shop worker", "shop beat"],
    "Send the event through RabbitMQ": ["SEND_TO", "outbox_topology", "outbox_relay"],
    "Handle events with Celery tasks": ["ConsumerTask", "topics=", "shop worker"],
    "Encrypt a field and search it": ["BlindIndexField(", "objects.get("],
    "Set up the keys": ["KEYRINGS", "outbox_keys generate"],
    "Rotate keys": ["outbox_keys generate", "outbox_reencrypt"],
    "Requeue failed messages": ["outbox_dead_letters --requeue", "outbox_requeue"],
    "Run a nightly task": ["@task", "cron="],
    "Close an account": ["ERASURE_JOURNAL", "subject=", "is_active=False", "manage.py migrate"],
    "Upgrade": ["pip install", "manage.py migrate"],
}


def lines_from(page, anchor):
    lines = (ROOT / page).read_text("utf-8").splitlines()
    anchors = [slugify(line) if line.startswith("##") else "" for line in lines]
    return lines[anchors.index(anchor) :]


def test_the_first_screen_names_each_part_and_the_first_commands():
    screen = README.partition("\n## ")[0]
    names = ["OutboxMessage", "outbox_relay", "SKIP LOCKED", "ProcessedMessage", "ConsumerMixin"]
    names += ["HMAC", "x-gdpr-sensitive", "outbox_demo", "pip install", "pytest", "SEND_TO"]
    assert [name for name in names if name not in screen] == []
    assert len(screen.splitlines()) <= SCREEN


def test_the_first_screen_shows_an_event_its_task_and_the_dashboard():
    screen = README.partition("\n## ")[0]
    [code] = re.findall(r"```python\n(.*?)```", screen, re.DOTALL)
    story = README.removeprefix(screen)
    [event] = re.findall(r"enqueue\(.*\)", code)
    [task] = re.findall(r"@shared_task\(base=ConsumerTask.*", code)
    # Another test runs the rest of the README.
    assert event in story
    assert task in story
    assert "(docs/images/dashboard.png)" in screen


def test_every_section_that_the_readme_links_to_exists():
    assert all(lines_from(page, anchor) for page, anchor in LINKS.values())


def test_a_recipe_is_one_link_away_and_on_the_first_screen():
    def check(words):
        page, anchor = LINKS[words.lower()]
        screen = "\n".join(lines_from(page, anchor)[:SCREEN])
        code = "".join(screen.split("```")[1::2])
        assert [each for each in RECIPES[words] if each not in code] == []

    check_each(check, RECIPES)


def test_the_recipe_for_another_service_is_one_link_away():
    page = "\n".join(lines_from(*LINKS["a celery task in another service"]))
    code = "".join(page.split("```")[1::2])
    names = ["SEND_TO", "RECEIVE_FROM", "ConsumerTask", "-A ledger worker", "-A billing worker"]
    assert [name for name in names if name not in code] == []


def test_a_linked_page_has_no_block_that_only_sphinx_can_fill():
    def check(page):
        directives = re.findall(r"^```\{([\w-]+)\}", (ROOT / page).read_text("utf-8"), re.MULTILINE)
        assert set(directives) <= {"code-block", "toctree"}

    check_each(check, sorted({page for page, _ in LINKS.values()}))


def test_the_deployment_guide_links_to_every_file():
    page = (ROOT / "docs/production.md").read_text("utf-8")
    files = {each for each in (ROOT / "deploy").rglob("*") if each.is_file()}
    linked = {ROOT / each for each in re.findall(r"\]\(\.\./(deploy/[^)]+)\)", page)}
    assert linked == files - {ROOT / "deploy/Dockerfile.dockerignore"}
