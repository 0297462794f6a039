"""Read the processor time from Linux, in milliseconds."""

import os
from contextlib import suppress
from pathlib import Path


def machine_ms():
    """Return the processor time of the whole machine."""
    ticks = sum(map(int, Path("/proc/stat").read_text().split()[1:4]))  # user, nice and system
    return 1000 * ticks / os.sysconf("SC_CLK_TCK")


def processor_ms():
    """Return the processor time of this process's parent and all its descendants, including servers."""
    stats = {}
    for path in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            stats[int(path.parent.name)] = path.read_text().rpartition(")")[2].split()
    own = [os.getppid()]
    for pid in own:
        own += [child for child, fields in stats.items() if int(fields[1]) == pid]
    ticks = sum(int(each) for pid in own for each in stats[pid][11:15])
    return 1000 * ticks / os.sysconf("SC_CLK_TCK")
