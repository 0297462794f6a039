"""Write and read the history that the admin's charts show."""

from datetime import timedelta
from functools import reduce

from django_outbox.consumers.history.figures import Figures
from django_outbox.consumers.history.table import HOUR, Batch, MinuteRows, read
from django_outbox.databases.clock import read_clock


def this_minute(alias="default"):
    return int(read_clock(alias).timestamp() // 60)


def store(minute, figures, writer="", number=0):
    MinuteRows("default", minute).add(Batch(minute, figures, writer, number))


def recorded(series, alias="default", period=HOUR):
    """Return the figures of the whole period together, including the current minute."""
    intervals = read(alias, [series], read_clock(alias) + timedelta(minutes=2))[period]
    return reduce(Figures.merged, (each.figures[series] for each in intervals))
