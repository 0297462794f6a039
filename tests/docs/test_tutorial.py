"""The pages that begin in an empty directory, done as they say."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.pages import Reader
from tests.support.rabbitmq import Node

#: Each test builds a project from nothing.
pytestmark = [pytest.mark.thorough, pytest.mark.timeout(900)]


def test_the_tutorial_works_as_it_is_written(tmp_path: Path) -> None:
    done = Reader(tmp_path, {"DJANGO_SETTINGS_MODULE": "shop.settings"}).follow("howto/tutorial.md")
    assert {"python", "pycon", "console"} == {block.language for block in done}


@pytest.mark.full
def test_two_services_share_an_event_as_it_is_written(tmp_path: Path, rabbitmq_node: Node) -> None:
    # The node has the plugin for partitions. The page's names must not meet those of other tests.
    rabbitmq_node.control("add_vhost", "sharing")
    rabbitmq_node.control("set_permissions", "-p", "sharing", "guest", ".*", ".*", ".*")
    url = rabbitmq_node.broker.url.replace("%2F", "sharing")
    Reader(tmp_path, {"BROKER_URL": url}).follow("howto/share-events.md")
