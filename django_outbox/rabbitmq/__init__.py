"""All that knows RabbitMQ: connections, publishing, receiving, retries and dead letters, topology."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def quiet_pika() -> Iterator[None]:
    """Silence the logger of pika, unless the project has configured it.

    pika reports each failed attempt to connect, and each connection that is closed here, in lines of ``ERROR``.
    The caller reports these itself. Also a decorator.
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
