"""The settings of received.py."""

from received_settings import *  # noqa: F403
