"""Numbers the runs of a node (its incarnations), and notices when the node's directory is a copy.

A copy may be older than what the node did last. Then it lacks votes, claims and started tasks.

The file ``incarnation`` holds the number, and the time at which the file itself was made. Each start makes the
file anew. The file system keeps that time, and no program can set it. So if the file was copied (by cp, rsync or
tar), the two times differ.

This does not work if the file system does not keep the time, or if a snapshot of the whole file system or virtual
machine was restored. Then the ledger may know a later incarnation than the directory (``is_behind``). For that
comparison the file has a third number: the last incarnation that may have joined the cluster. An incarnation that
ended before it could ask the ledger does not change this number. The fourth number is the file's format.
"""

from __future__ import annotations

import os
import time
from pathlib import Path

from oncekeeper.host.systems import sync
from oncekeeper.message.formats import too_new
from oncekeeper.node.cluster.addresses import ConfigError
from oncekeeper.raft.storage.files import OS_FILES, birth_ns

NAME = "incarnation"
FORMAT = 1
NO_BIRTH = 1  # no file was made at this time, so the next start treats the directory as a copy


class Incarnations:
    """The incarnations of one node, as its directory knows them."""

    def __init__(self, directory: Path) -> None:
        """Reads the file, if there is one. Raises ValueError if it is wrong, and ConfigError if it is newer."""
        self._path = directory / NAME
        try:
            fields = self._path.read_text("ascii").split()
        except FileNotFoundError:
            fields = ["0"]
        if len(fields) > 3 and (why := too_new(int(fields[3]), FORMAT)):
            raise ConfigError(f"{self._path}: {why}")
        self.last = int(fields[0])
        """The number that was given out last; 0 if there was none."""
        written_ns = int(fields[1]) if len(fields) > 1 else 0  # release 107214b7 wrote the number alone
        real_ns = birth_ns(self._path) if written_ns else 0
        self.was_overtaken = written_ns == NO_BIRTH
        """Whether the last incarnation found out that the cluster knows a later one than this directory
        (``distrust``)."""
        self.is_copy = self.was_overtaken or (bool(real_ns) and real_ns != written_ns)
        self._joined = int(fields[2]) if len(fields) > 2 else self.last
        # The ledger need not be compared with a new directory, which has no data, nor with a copy,
        # whose data is given up.
        self._joins = self.is_copy or not self.last

    def is_behind(self, seen: int) -> bool:
        """Whether the ledger has ``seen`` a later incarnation than this directory knew of at the start."""
        return not self._joins and self._joined < seen

    def joins(self) -> None:
        """Makes ``next`` note that its number may join the cluster. Call it after ``is_behind``."""
        self._joins = True

    def next(self, at_least: int = 0) -> int:
        """Returns a number above all earlier ones, and writes it to the disk first.

        It is at least the time in seconds, so that it grows even if the disk was lost.
        """
        self.last = max(self.last + 1, at_least, int(time.time()))
        self._write()
        return self.last

    def accept(self) -> None:
        """Makes the next start trust this copy. Call it if a person knows
        that the copy is not older than the original."""
        self._joins = True
        self._write()

    def distrust(self) -> None:
        """Makes the next start treat this directory as a copy."""
        self._write(NO_BIRTH)

    def _write(self, made_ns: int = 0) -> None:
        if self._joins:
            self._joined = self.last
        fresh = self._path.with_suffix(".new")
        fresh.unlink(missing_ok=True)  # a crash may have left a file, which would keep its old time
        with open(fresh, "w") as file:
            file.write(f"{self.last} {made_ns or birth_ns(fresh)} {self._joined} {FORMAT}\n")
            file.flush()
            sync(file.fileno())
        os.replace(fresh, self._path)
        OS_FILES.sync_directory(str(self._path.parent))
