"""Keep this package's loggers working if a logging configuration has ``disable_existing_loggers``.

That option is on by default, and a project's ``celery.py`` imports this package before Django applies
``LOGGING``. Logging can be configured again at any time, and no signal announces that.
"""

from __future__ import annotations

import logging
import sys


class _StaysEnabled(logging.Logger):
    def __setattr__(self, name: str, value: object) -> None:
        if name == "disabled" and sys._getframe(1).f_globals.get("__name__") == "logging.config":
            value = False
        super().__setattr__(name, value)


def lasting_logger(name: str) -> logging.Logger:
    """Return the logger with this name, which ``disable_existing_loggers`` does not affect."""
    logger = logging.getLogger(name)
    if not isinstance(logger, _StaysEnabled):
        known = type(logger)  # The project may have called setLoggerClass().
        logger.__class__ = type(known.__name__, (_StaysEnabled, known), {})
        logger.disabled = False
    return logger
