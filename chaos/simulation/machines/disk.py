"""Simulates what a power loss leaves on a disk. The seed decides which of the unsynced writes and names survive.

Two classes use this model: ``SimulatedFiles`` (chaos/simulation/machines/files.py), which are in memory, and
``Recording`` (tests/support/powerloss.py), which replays the writes of real processes. The rules are those of
``raft/storage/files.py``. The bytes of a file are durable after the file was synced, and its name after its
directory was synced. Until then chance decides for each sector of 512 bytes, each truncation and each change of a
name whether it survives. A rename happens completely or not at all.
"""

from __future__ import annotations

import random
from collections.abc import Hashable
from dataclasses import dataclass, field
from enum import Enum

SECTOR_BYTES = 512


class Loss(Enum):
    """What a power loss leaves of what was not synced."""

    ALL = "all"  # nothing unsynced is left
    RANDOM = "random"  # any part of it, torn at sectors
    NONE = "none"  # everything is left: what SIGKILL alone does


@dataclass(slots=True)
class Write:
    offset: int
    data: bytes


@dataclass(slots=True)
class Truncate:
    size: int


Change = Write | Truncate


def apply_change(content: bytearray, change: Change) -> None:
    if isinstance(change, Truncate):
        if change.size < len(content):
            del content[change.size :]
        else:
            content.extend(bytes(change.size - len(content)))
        return
    if change.offset > len(content):
        content.extend(bytes(change.offset - len(content)))
    content[change.offset : change.offset + len(change.data)] = change.data


@dataclass(slots=True)
class FileState:
    durable: bytearray = field(default_factory=bytearray)
    pending: list[Change] = field(default_factory=list)
    changes_total: int = 0  # number of all changes so far; it tells which of them a sync covers

    def add(self, change: Change) -> None:
        self.pending.append(change)
        self.changes_total += 1

    def sync(self, covered: int | None = None) -> None:
        """Makes the first ``covered`` changes durable; None: all changes."""
        synced = self.changes_total - len(self.pending)
        count = len(self.pending) if covered is None else max(0, covered - synced)
        for change in self.pending[:count]:
            apply_change(self.durable, change)
        del self.pending[:count]

    def forget(self) -> None:
        """Called when a sync has failed. The kernel then treats the pages as written, so no later sync writes
        them."""
        self.pending.clear()

    def content(self) -> bytearray:
        """Returns the content that running processes see."""
        content = bytearray(self.durable)
        for change in self.pending:
            apply_change(content, change)
        return content

    def after_power_loss(self, loss: Loss, rng: random.Random) -> bytes:
        if loss is Loss.NONE:
            return bytes(self.content())
        content = bytearray(self.durable)
        if loss is Loss.RANDOM:
            for change in _survivors(self.pending, rng):
                apply_change(content, change)
        return bytes(content)


def _survivors(pending: list[Change], rng: random.Random) -> list[Change]:
    """Returns the changes that survive: none, all, all before an incomplete one, or any sectors of any change."""
    style = rng.randrange(4)
    if style == 0 or not pending:
        return []
    if style == 1:
        return pending
    if style == 2:
        cut = rng.randrange(len(pending))
        torn = pending[cut]
        head = pending[:cut]
        if isinstance(torn, Write) and torn.data:
            head.append(Write(torn.offset, torn.data[: rng.randrange(len(torn.data))]))
        return head
    share = rng.random()
    kept: list[Change] = []
    for change in pending:
        pieces = [change] if isinstance(change, Truncate) else _sectors(change)
        kept += [piece for piece in pieces if rng.random() < share]
    return kept


def _sectors(write: Write) -> list[Write]:
    pieces = []
    at = write.offset
    end = write.offset + len(write.data)
    while at < end:
        stop = min(end, (at // SECTOR_BYTES + 1) * SECTOR_BYTES)
        pieces.append(Write(at, write.data[at - write.offset : stop - write.offset]))
        at = stop
    return pieces


FileKey = Hashable


@dataclass(slots=True)
class NameChange:
    """One atomic change of names: the file for each path, or None if the name was deleted."""

    names: dict[str, FileKey | None]
    number: int

    def directories(self) -> set[str]:
        return {path.rpartition("/")[0] for path in self.names}


class Disk:
    """A disk: files by key (like an inode number), and names by path. New directories are durable at once."""

    def __init__(self) -> None:
        self.files: dict[FileKey, FileState] = {}
        self.names: dict[str, FileKey] = {}  # the names that running processes see
        self._durable_names: dict[str, FileKey] = {}
        self._pending: list[NameChange] = []
        self.name_changes_total = 0

    def file(self, key: FileKey) -> FileState:
        return self.files.get(key) or self.files.setdefault(key, FileState())

    def add_durable(self, path: str, key: FileKey, content: bytes) -> None:
        self.files[key] = FileState(bytearray(content))
        self.names[path] = self._durable_names[path] = key

    def change_names(self, names: dict[str, FileKey | None]) -> None:
        self._pending.append(NameChange(names, self.name_changes_total))
        self.name_changes_total += 1
        _apply_names(self.names, names)

    def sync_directory(self, directory: str, covered: int | None = None) -> None:
        """Makes the changes of names in ``directory`` durable, if they are among the first ``covered`` ones."""
        covered = self.name_changes_total if covered is None else covered
        rest = []
        for change in self._pending:
            if change.number < covered and directory in change.directories():
                _apply_names(self._durable_names, change.names)
            else:
                rest.append(change)
        self._pending = rest

    def after_power_loss(self, loss: Loss, seed: int) -> dict[str, bytes]:
        """Returns the content of every file that survives, by path. Does not change the disk itself."""
        rng = random.Random(seed)
        names = dict(self._durable_names)
        for change in self._surviving_changes(loss, rng):
            _apply_names(names, change.names)
        contents: dict[FileKey, bytes] = {}
        for path in sorted(names):
            key = names[path]
            if key not in contents:
                contents[key] = self.file(key).after_power_loss(loss, rng)
        return {path: contents[key] for path, key in sorted(names.items())}

    def _surviving_changes(self, loss: Loss, rng: random.Random) -> list[NameChange]:
        if loss is Loss.ALL:
            return []
        if loss is Loss.NONE:
            return self._pending
        if rng.random() < 0.5:  # like a journaled file system: the changes survive in order, up to some point
            return self._pending[: rng.randrange(len(self._pending) + 1)]
        return [change for change in self._pending if rng.random() < 0.5]


def _apply_names(names: dict[str, FileKey], changes: dict[str, FileKey | None]) -> None:
    for path, key in changes.items():
        if key is None:
            names.pop(path, None)
        else:
            names[path] = key
