"""Liveness and readiness files: what they say, and that they harm nobody."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import pytest

from django_outbox.relay.health import BrokerProbes, Condition, LivenessFile, ReadinessFile
from tests.support.threads import wait_until

GOOD = Condition()


class Broker:
    """Answers probes as it is told to."""

    def __init__(self, answer: str = "") -> None:
        self.answer = answer

    def probe(self) -> str:
        if self.answer == "raise":
            raise OSError
        return self.answer


def readiness(path: Path, **brokers: Any) -> ReadinessFile:
    return ReadinessFile(path, BrokerProbes(brokers))


def wait_until_ready(ready: ReadinessFile, path: Path) -> None:
    def is_ready() -> bool:
        ready(GOOD)
        return path.exists()

    wait_until(is_ready, "it is ready")


@pytest.mark.parametrize(
    "condition", [GOOD, Condition(database_answers=False), Condition(brokers_down=("default",))]
)
def test_the_liveness_file_exists_while_the_relay_waits_for_a_database_or_a_broker(
    tmp_path: Path, condition: Condition
) -> None:
    path = tmp_path / "alive"
    liveness = LivenessFile(path)
    liveness(condition)
    assert path.exists()
    liveness.close()
    assert not path.exists()


def test_the_relay_is_ready_once_every_broker_has_answered(tmp_path: Path) -> None:
    path = tmp_path / "ready"
    path.touch()  # left by one that was killed
    ready = readiness(path, default=Broker(), audit=Broker())
    assert not path.exists()
    wait_until_ready(ready, path)
    ready.close()
    assert not path.exists()


@pytest.mark.parametrize("answer", ["connection refused", "raise"])
def test_the_relay_is_not_ready_while_a_broker_is_down_at_start_up(
    tmp_path: Path, answer: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, broker = tmp_path / "ready", Broker(answer)
    monkeypatch.setattr("django_outbox.relay.health.PROBE_INTERVAL", 0)
    ready = readiness(path, default=broker)
    for _ in range(3):
        ready(GOOD)
        time.sleep(0.01)
    assert not path.exists()
    broker.answer = ""
    wait_until_ready(ready, path)


@pytest.mark.parametrize(
    "condition",
    [
        Condition(database_answers=False),
        Condition(brokers_down=("default",)),
        Condition(is_stopping=True),
    ],
)
def test_the_readiness_file_is_removed_while_the_relay_cannot_publish_and_then_restored(
    tmp_path: Path, condition: Condition
) -> None:
    path = tmp_path / "ready"
    ready = readiness(path, default=Broker())
    wait_until_ready(ready, path)
    ready(condition)
    assert not path.exists()
    ready(GOOD)
    assert path.exists()


def test_a_liveness_file_that_cannot_be_written_is_logged_and_raises_nothing(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    liveness = LivenessFile(tmp_path / "no such directory" / "alive")
    liveness(GOOD)
    liveness.close()
    assert "Cannot write" in caplog.text


def test_the_text_of_a_condition_says_what_the_relay_is_waiting_for() -> None:
    assert str(GOOD) == "Running."
    assert "database" in str(Condition(database_answers=False))
    assert all(each in str(Condition(brokers_down=("a", "b"))) for each in ("'a'", "'b'"))
    assert str(Condition(is_stopping=True)) == "Stopping."
