"""Keep the RabbitMQ client from repeating what this package logs. This does not import pika."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def quiet_pika() -> Iterator[None]:
    """Silence pika's logger, unless the project has configured it.

    pika logs errors for every failed connection attempt and every connection that we close. The
    caller reports these events itself. Use this as a context manager or as a decorator.
    """
    logger = logging.getLogger("pika")
    # pika has a NullHandler of its own.
    handlers = [each for each in logger.handlers if not isinstance(each, logging.NullHandler)]
    if logger.level != logging.NOTSET or handlers:
        yield
        return
    logger.setLevel(logging.CRITICAL)
    try:
        yield
    finally:
        logger.setLevel(logging.NOTSET)


def quiet_own_connections() -> None:
    """Drop what pika logs about this package's connections, unless the project has set its level.

    Use this instead of ``quiet_pika`` in a process in which the project may use pika too. Import pika
    first, so that its loggers exist.
    """
    for name in list(logging.root.manager.loggerDict):
        if name.startswith("pika."):
            logging.getLogger(name).addFilter(_is_wanted)


def _is_wanted(record: logging.LogRecord) -> bool:
    # The level is read for each record, because quiet_pika() changes it for a while, in any thread.
    if logging.getLogger("pika").level != logging.NOTSET:
        return True
    return not (record.threadName or "").startswith("outbox ")
