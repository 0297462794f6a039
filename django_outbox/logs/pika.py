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


def hide_own_channels() -> None:
    """Drop pika's notes about the channels of this package, which closes one for each request.

    Use this instead of ``quiet_pika`` in a process in which the project may use pika too.
    """
    logging.getLogger("pika.channel").addFilter(_is_worth_logging)


def _is_worth_logging(record: logging.LogRecord) -> bool:
    return record.levelno > logging.INFO or not (record.threadName or "").startswith("outbox ")
