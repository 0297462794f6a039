"""The settings of durable.py."""

from durable_settings import *  # noqa: F403
