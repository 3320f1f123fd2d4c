"""Reads CPU time and memory of processes from /proc."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from oncekeeper.chaos.harness import process_trees
from oncekeeper.chaos.harness.process_trees import children

TICKS_PER_S = os.sysconf("SC_CLK_TCK")
MB = 1 << 20


@dataclass(frozen=True, slots=True)
class ProcessMemory:
    rss: int
    pss: int  # shared memory is divided by the number of processes that share it

    def __add__(self, other: ProcessMemory) -> ProcessMemory:
        return ProcessMemory(self.rss + other.rss, self.pss + other.pss)

    def document(self) -> dict[str, float]:
        return {"rss_mb": round(self.rss / MB, 1), "pss_mb": round(self.pss / MB, 1)}


def cpu_s(pid: int) -> float:
    """Returns the user and system time of a process with all its threads, also ended ones, in steps of 10 ms."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / TICKS_PER_S


def exact_cpu_ms(pid: int) -> tuple[float, float]:
    """Returns the processor time of a process's main thread, and that of all its threads."""
    main_ns = int(Path(f"/proc/{pid}/task/{pid}/schedstat").read_text().split()[0])
    return main_ns / 1e6, time.clock_gettime(~pid << 3 | 2) * 1000  # the clock of clock_getcpuclockid(3)


def memory(pid: int) -> ProcessMemory:
    rollup = Path(f"/proc/{pid}/smaps_rollup").read_text()
    sizes = dict(re.findall(r"(?m)^(Rss|Pss): +(\d+)", rollup))
    return ProcessMemory(int(sizes.get("Rss", 0)) << 10, int(sizes.get("Pss", 0)) << 10)


def peak_rss(pid: int) -> int:
    """Returns the highest RSS that the process has had, in bytes."""
    return _kilobytes("VmHWM", Path(f"/proc/{pid}/status").read_text()) << 10


def memory_alone(pids: Iterable[int]) -> int:
    """Returns about how many bytes these processes would need on a machine of their own. Their PSS is less while
    others use the same libraries. So each mapped file counts here as in the process that uses most of it."""
    own = 0
    files: dict[tuple[str, ...], int] = {}
    for pid in pids:
        own += _kilobytes("Pss_Anon", Path(f"/proc/{pid}/smaps_rollup").read_text())
        for mapping in re.split(r"\n(?=[0-9a-f]+-)", Path(f"/proc/{pid}/smaps").read_text()):
            place = tuple(mapping.split()[2:5])  # offset, device and inode
            files[place] = max(
                files.get(place, 0), _kilobytes("Rss", mapping) - _kilobytes("Anonymous", mapping)
            )
    return (own + sum(files.values())) << 10


def _kilobytes(name: str, smaps: str) -> int:
    return int(smaps.partition(f"\n{name}:")[2].split()[0])


def family(roots: Iterable[int]) -> list[int]:
    """The same as in ``process_trees``. Copies of examples/compare from earlier releases import it from here."""
    return process_trees.family(*roots)


def kinds(node_pids: Iterable[int]) -> dict[str, list[int]]:
    """Returns the pids of the nodes, and of their workers with the reapers."""
    found: dict[str, list[int]] = {"nodes": [], "workers": []}
    for pid in node_pids:
        found["nodes"].append(pid)
        for child in children(pid):
            found["workers"] += [child, *children(child)]
    return found


def cpu_by_kind(node_pids: Iterable[int]) -> dict[str, float]:
    used = {kind: sum(map(cpu_s, pids)) for kind, pids in kinds(node_pids).items()}
    return used | {"client": sum(os.times()[:2])}


def machine() -> dict[str, object]:
    model = re.search(r"(?m)^model name\s*:(.*)", Path("/proc/cpuinfo").read_text())
    total = int(Path("/proc/meminfo").read_text().split()[1]) << 10
    system = os.uname()
    return {
        "cpu": model[1].strip() if model else "unknown",
        "cores": len(os.sched_getaffinity(0)),
        "memory_gb": round(total / (1 << 30), 1),
        "kernel": f"{system.sysname} {system.release}",
    }


def machine_cpu_s() -> float:
    """Returns a counter of the processor time that the whole machine has used.

    It is the time that the cores were not idle. The kernel measures idle time exactly, but only samples user and
    system time, which is too rough for a light load.
    """
    lines = [line.split() for line in Path("/proc/stat").read_text().splitlines() if line.startswith("cpu")]
    idle, waiting_for_disk = map(int, lines[0][4:6])
    return time.monotonic() * (len(lines) - 1) - (idle + waiting_for_disk) / TICKS_PER_S


def machine_written() -> int:
    """Returns the bytes that were written to the machine's disks. Counts only whole disks, because their partitions
    and volumes would count the same bytes again."""
    disks = Path("/sys/block").glob("*/device")
    return sum(int(disk.with_name("stat").read_text().split()[6]) * 512 for disk in disks)
