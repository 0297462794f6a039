"""Read the processor time from Linux, in milliseconds."""

import os
from contextlib import suppress
from pathlib import Path


def machine_ms():
    """Return the processor time of the whole machine."""
    ticks = sum(map(int, Path("/proc/stat").read_text().split()[1:4]))  # user, nice and system
    return 1000 * ticks / os.sysconf("SC_CLK_TCK")


def own_ms(pid):
    """Return the processor time of one process, with its threads."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return 1000 * sum(map(int, fields[11:13])) / os.sysconf("SC_CLK_TCK")


def processor_ms(root=None):
    """Return the processor time of a process and all its descendants. The default is this one's parent."""
    stats = {}
    for path in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            stats[int(path.parent.name)] = path.read_text().rpartition(")")[2].split()
    own = [root or os.getppid()]
    for pid in own:
        own += [child for child, fields in stats.items() if int(fields[1]) == pid]
    ticks = sum(int(each) for pid in own for each in stats[pid][11:15])
    return 1000 * ticks / os.sysconf("SC_CLK_TCK")
