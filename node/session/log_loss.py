"""Notices that the task log has gone back while the ledger has not, and puts the runs of workflows in doubt.

That happens if only the log is restored, or if a replica of it that was behind takes over. It needs no recovery,
because the ledger still knows each task that has run. But the histories of runs are in the log. A run that goes on
from an older history may give a step another id than before, and the ledger would let that step run again. So the
node proposes ``DoubtRuns`` (raft/ledger/run_doubts.py) before it uses such a log. The leader then wakes the runs
(node/leader/run_waker.py).

There are two signs:

- The log's record (oncekeeper/log/generation.py) has less progress than this node has seen there. A file keeps that
  progress while the node is stopped. The nodes write the record only at intervals, so this misses a short loss.
- PostgreSQL lacks tasks of which this node has heard (oncekeeper/log/postgresql/listener.py).
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec
from attrs import define

from oncekeeper.log.generation import Progress
from oncekeeper.node.ports import LogPart
from oncekeeper.node.session.generation import LogState
from oncekeeper.raft.ledger.commands import Command, DoubtRuns
from oncekeeper.raft.ledger.ledger import Ledger
from oncekeeper.raft.ledger.run_doubts import RUN_DOUBTS_SINCE

_log = logging.getLogger("oncekeeper.node")


@define(eq=False)
class LogLossWatch:
    _file: Path
    _log: LogPart
    _ledger: Ledger
    _propose: Callable[[tuple[Command, ...]], Awaitable[object]]
    _wall_ms: Callable[[], int]
    _kept: Progress | None = None
    """What the file has; None until it was read."""
    _doubted_ms: int | None = None
    """The time of the ledger's last doubt about runs, as of the last look that found no loss."""

    async def has_gone_back(self, before: LogState | None, seen: LogState) -> bool:
        """``before``: what this node knew when it began the look that found ``seen``; None at its start."""
        if self._kept is None:
            self._kept = _read(self._file)
        known = before.record.progress if before and before.record else self._kept
        # Kafka merges no writes in a transaction, so compaction may keep a late one with a little less progress.
        costs = self._log.costs
        may_be_late = costs.writes_in_steps and known.now_ms - seen.progress.now_ms < costs.progress_every_ms
        if seen.progress < known and not may_be_late:
            return True
        # A node that starts late leaves the matter to those that have worked in this life. Otherwise it would
        # begin the doubt again after a person has ended it.
        former = before or seen.record
        is_new_life = bool(seen.life) and former is not None and former.life != seen.life
        if is_new_life and await self._log.run_urgent(self._log.has_lost_tasks):
            return True
        self._doubted_ms = self._ledger.run_doubt.before_ms
        return False

    async def doubt_runs(self, seen: LogState) -> None:
        """Call it with a ledger that has caught up.

        This node may have been paused or cut off, while the others doubted the runs and went on in the log's new
        life. It must not begin the doubt again then, because a person may have ended it."""
        is_doubted = self._doubted_ms not in (None, self._ledger.run_doubt.before_ms)
        have_gone_on = bool(seen.life) and seen.record is not None and seen.record.life == seen.life
        if self._ledger.version >= RUN_DOUBTS_SINCE and not (is_doubted and have_gone_on):
            await self._propose((DoubtRuns(self._wall_ms() + 1),))
            _log.critical(
                "the task log has gone back, so further steps of open runs of workflows are in doubt"
            )

    async def keep(self, progress: Progress) -> None:
        """Notes the record's progress for the next start of this node."""
        if progress != self._kept:
            await self._log.run_urgent(lambda _: _write(self._file, progress))  # the disk may be slow
            self._kept = progress


def _read(file: Path) -> Progress:
    try:
        return msgspec.json.decode(file.read_bytes(), type=Progress)
    except OSError, msgspec.DecodeError:
        return Progress()  # the file is not synced, so a power cut may have damaged it


def _write(file: Path, progress: Progress) -> None:
    fresh = file.with_suffix(".new")
    try:
        fresh.write_bytes(msgspec.json.encode(progress))
        fresh.replace(file)
    except OSError as error:  # the former progress stays, which is only a weaker sign
        _log.warning("%s: %s", file, error)
