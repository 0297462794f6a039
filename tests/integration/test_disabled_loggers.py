"""``disable_existing_loggers`` leaves this package's loggers on, but a project can still silence them."""

import pytest

from tests.support.small_project import small_project

PROGRAM = """
import logging, logging.config
import django_outbox.encryption.fields

ours, theirs = logging.getLogger("django_outbox.encryption"), logging.getLogger("theirs")
handlers = {
    "out": {"class": "logging.StreamHandler", "stream": "ext://sys.stdout"},
    "null": {"class": "logging.NullHandler"},
}
for name, loggers in {
    "first": {},
    "second": {},
    "level": {"django_outbox": {"level": "CRITICAL"}},
    "again": {"django_outbox": {"level": "INFO"}},
    "handler": {"django_outbox": {"handlers": ["null"], "propagate": False}},
}.items():
    logging.config.dictConfig(
        {"version": 1, "handlers": handlers, "root": {"handlers": ["out"]}, "loggers": loggers}
    )
    ours.error(name)
    theirs.error("theirs")
    for key, each in logging.root.manager.loggerDict.items():
        if key.startswith("django_outbox.") and isinstance(each, logging.Logger):
            assert not each.disabled, key
ours.disabled = True
assert not ours.isEnabledFor(logging.CRITICAL)
"""


@pytest.mark.slow
@pytest.mark.parametrize("apps", [(), ("django_outbox",)], ids=["encryption alone", "both apps"])
def test_only_an_explicit_choice_silences_the_loggers(tmp_path, apps):
    with small_project(tmp_path, "sqlite", *apps) as project:
        assert project.run(PROGRAM).split() == ["first", "second", "again"]
