"""The processors and memory that this process may use: in a container, far less than the machine has."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from pathlib import Path

from oncekeeper.host.systems import cores


def usable_cores(root: Path = Path("/")) -> int:
    """Returns the number of cores in our affinity, or the quota of our cgroup, rounded up, if that is less."""
    quotas = _limits(root, "cpu", ["cpu.cfs_quota_us", "cpu.cfs_period_us"])
    return min([cores(), *(math.ceil(each[0] / each[1]) for each in quotas if len(each) == 2)])


def usable_memory_bytes(root: Path = Path("/")) -> int:
    """Returns the machine's memory, or the limit of our cgroup if that is less."""
    machine = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return min([machine, *(each[0] for each in _limits(root, "memory", ["memory.limit_in_bytes"]))])


def _limits(root: Path, controller: str, old_files: list[str]) -> Iterator[list[int]]:
    """Yields the limits of our cgroup and of those above it. ``old_files`` have them in version 1 of cgroups."""
    for line in _text(root / "proc/self/cgroup").splitlines():
        _, controllers, name = line.split(":", 2)
        if not controllers:  # version 2
            top = root / "sys/fs/cgroup"
            files = [f"{controller}.max"]
        elif controller in controllers.split(","):
            top = root / "sys/fs/cgroup" / controller
            files = old_files
        else:
            continue
        # A container may see its own cgroup at the top, although ``name`` is its path on the host.
        group = Path(name.lstrip("/"))
        for each in (group, *group.parents):
            words = " ".join(_text(top / each / file) for file in files).split()
            if words and all(map(str.isdecimal, words)):  # "max" and -1: there is no limit
                yield list(map(int, words))


def _text(path: Path) -> str:
    try:
        return os.fsdecode(path.read_bytes())
    except OSError:
        return ""  # cgroups are not mounted, or this one lacks the controller
