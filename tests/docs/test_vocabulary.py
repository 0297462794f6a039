"""A newcomer can use the README and the core pages without learning the names of internal parts."""

import re

import pytest

from tests.support.pages import DOCS, section

CORE_PAGES = re.findall(r"^\| \[.+?\]\((.+?)\)", section("index.md", "The core"), re.MULTILINE)
#: The sections that explain how the package works, and may use any term.
EXPLANATIONS = {
    "durable-tasks.md": ["How a call reaches its task"],
}
#: "Pass" is also an ordinary verb, so only the word before it shows that it is the noun.
INTERNAL_TERM = re.compile(
    r"\b(?:wake-?up|keeper|envelope|marker|probe)s?\b"
    r"|\b(?:an?|the|one|each|every|per|its|next|same|another|two|between)\s+\W?pass(?:es)?\b",
    re.IGNORECASE,
)
CODE_OR_ADDRESS = re.compile(r"```.*?```|`[^`]*`|\]\([^)]*\)", re.DOTALL)


def internal_terms(text: str) -> list[str]:
    return INTERNAL_TERM.findall(CODE_OR_ADDRESS.sub("…", text))


@pytest.mark.parametrize("page", ["../README.md", "index.md", *CORE_PAGES])
def test_internal_terms_appear_only_where_the_mechanism_is_explained(page: str) -> None:
    text = (DOCS / page).read_text("utf-8")
    for heading in EXPLANATIONS.get(page, []):
        text = text.replace(f"## {heading}\n{section(page, heading)}", "")
    assert internal_terms(text) == []


def test_every_exempt_section_is_in_a_core_page_and_needs_its_exemption() -> None:
    for page, headings in EXPLANATIONS.items():
        assert page in CORE_PAGES
        assert all(internal_terms(section(page, heading)) for heading in headings)
