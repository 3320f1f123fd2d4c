"""Counts the processors that this process may use: in a container, far fewer than the machine has."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from pathlib import Path

from oncekeeper.host.systems import cores


def usable_cores(root: Path = Path("/")) -> int:
    """Returns the number of cores in our affinity, or the quota of our cgroup, rounded up, if that is less."""
    return min([cores(), *_quotas(root)])


def _quotas(root: Path) -> Iterator[int]:
    """Yields the quotas of our cgroup and of those above it, each of which limits us."""
    for line in _text(root / "proc/self/cgroup").splitlines():
        _, controllers, name = line.split(":", 2)
        if not controllers:  # version 2
            top, files = root / "sys/fs/cgroup", ["cpu.max"]
        elif "cpu" in controllers.split(","):
            top, files = root / "sys/fs/cgroup/cpu", ["cpu.cfs_quota_us", "cpu.cfs_period_us"]
        else:
            continue
        # A container may see its own cgroup at the top, although ``name`` is its path on the host.
        group = Path(name.lstrip("/"))
        for each in (group, *group.parents):
            words = " ".join(_text(top / each / file) for file in files).split()
            if len(words) == 2 and all(map(str.isdecimal, words)):  # "max" and -1: there is no quota
                yield math.ceil(int(words[0]) / int(words[1]))


def _text(path: Path) -> str:
    try:
        return os.fsdecode(path.read_bytes())
    except OSError:
        return ""  # cgroups are not mounted, or this one has no controller for the processor
