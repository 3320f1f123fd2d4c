"""Makes a node's worker slots, and their files. node/pools/supervisor.py keeps processes in them.

A *slot* is a work journal, in which a worker notes how far its tasks are. Each *incarnation* of the node has a
directory with a journal for each slot, one for the tasks in doubt (kept_doubts.py), and a *manifest* that names
them all. After a crash, a task that none of these journals has counts as never handed over (evidence.py). So a
slot must be in the manifest before it gets work.
"""

from __future__ import annotations

import logging
import shutil
from collections.abc import Iterator
from pathlib import Path

from oncekeeper.node.pools.events import PoolSettings
from oncekeeper.node.pools.evidence import forget_unused, write_manifest
from oncekeeper.node.pools.pulled import PULLED
from oncekeeper.node.pools.slot import ISOLATED, Slot
from oncekeeper.worker.messages import APART, COMPUTING
from oncekeeper.worker.work_journal import Journal, read_boot_id

DOUBTS = "doubts.journal"
SMALL_JOURNAL_BYTES = 512 * 1024

_log = logging.getLogger("oncekeeper.node")


class SlotMaker:
    def __init__(
        self, slots: dict[str, list[Slot]], settings: PoolSettings, work_dir: Path, incarnation: int
    ) -> None:
        self._slots = slots  # the supervisor's slots of each kind, to which this class adds
        self._settings = settings
        self._work_dir = work_dir  # has the directories of all incarnations
        self._incarnation = incarnation
        self._directory = work_dir / str(incarnation)

    def make_all(self) -> Journal:
        """Makes the slots that the settings ask for, and the manifest. Returns the journal of doubts."""
        if self._directory.exists():
            # Incarnations are unique in the ledger, so an earlier start with this number never ran a task.
            shutil.rmtree(self._directory)
        forget_unused(self._work_dir)
        self._directory.mkdir(parents=True)
        doubts = self._journal(DOUBTS, self._settings.journal_bytes)
        for kind, name in self._slot_names():
            # Isolated workers get few tasks at a time, so a small journal is enough. The same holds for programs
            # that pull tasks, and for processes for handlers that compute.
            is_small = kind not in ("io", "cpu")
            size = SMALL_JOURNAL_BYTES if is_small else self._settings.journal_bytes
            self._slots[kind].append(Slot(kind, self._journal(name, size)))
        self._name_journals()
        return doubts

    def add_io(self) -> Slot:
        """Adds a slot for an I/O process, and returns it. Raises OSError."""
        slots = self._slots["io"]
        slots.append(Slot("io", self._journal(f"io{len(slots)}.journal", self._settings.journal_bytes)))
        self._name_journals()  # before it gets work
        return slots[-1]

    def add_isolated(self, processes: int) -> None:
        """Adds slots for isolated tasks until there are ``processes``. Warns, and adds none, if that fails."""
        slots = self._slots[ISOLATED]
        if (had := len(slots)) < processes:
            try:
                for index in range(had, processes):
                    slots.append(
                        Slot(ISOLATED, self._journal(f"{ISOLATED}{index}.journal", SMALL_JOURNAL_BYTES))
                    )
                self._name_journals()  # before they get work
            except OSError as error:
                del slots[had:]
                _log.warning(
                    "only %d of processes=%d can run: no room for work journals: %s", had, processes, error
                )

    def _name_journals(self) -> None:
        names = (DOUBTS, *(slot.journal.path.name for slots in self._slots.values() for slot in slots))
        write_manifest(self._directory, self._incarnation, read_boot_id(), names)

    def _slot_names(self) -> Iterator[tuple[str, str]]:
        """Yields the kind and the journal of each slot."""
        # Where several tasks share a process there are twice as many slots as processes, because a retiring process
        # finishes its tasks beside its successor.
        settings = self._settings
        counts = {
            "io": 2 * settings.io_workers,
            "cpu": settings.cpu_workers,
            ISOLATED: settings.isolated_workers,
            COMPUTING: 2 * settings.cpu_workers,
            APART: settings.isolated_workers,
            PULLED: 1,  # this one never has a process
        }
        for kind, count in counts.items():
            for index in range(count):
                yield kind, f"{kind}{index}.journal"

    def _journal(self, name: str, size: int) -> Journal:
        return Journal(self._directory / name, self._incarnation, read_boot_id(), size)
