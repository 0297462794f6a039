"""The pages that begin in an empty directory, done as they say."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.pages import Reader
from tests.support.rabbitmq import Broker

#: Each test builds a project from nothing.
pytestmark = [pytest.mark.thorough, pytest.mark.timeout(900)]


def test_the_tutorial_works_as_it_is_written(tmp_path: Path) -> None:
    done = Reader(tmp_path, {"DJANGO_SETTINGS_MODULE": "shop.settings"}).follow("howto/tutorial.md")
    assert {"python", "pycon", "console"} == {block.language for block in done}


@pytest.mark.full
def test_two_services_share_an_event_as_it_is_written(tmp_path: Path, rabbitmq: Broker) -> None:
    Reader(tmp_path, {"BROKER_URL": rabbitmq.url}).follow("howto/share-events.md")
