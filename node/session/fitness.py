"""Notices when this node cannot work, because it has no log or no workers, and gives its partitions to the others.

Such a node keeps its session and its vote, and answers requests. It *steps aside*: it tells the ledger by another
Join that it takes no tasks, like a node that stops. When it can work again, it takes its share back. The ledger
decides who may run a task, so a wrong judgement here costs time, and nothing else.

The last node that takes tasks keeps its partitions: no other node could take them, and it can still finish the
tasks that it has read.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from attrs import define, field

from oncekeeper.errors import LogUnusable
from oncekeeper.log.port import UnknownAppend
from oncekeeper.node.cluster.config import NodeConfig
from oncekeeper.node.pools.events import PoolEvent, WorkerFailed, WorkerStarted
from oncekeeper.node.pools.pools import WorkerPools
from oncekeeper.node.ports import LogPart
from oncekeeper.node.session.assignment import Assignment
from oncekeeper.node.session.session import SessionKeeper
from oncekeeper.raft.ledger.ledger import Ledger

_log = logging.getLogger("oncekeeper.node")

CHECKS: Final = 8
"""How many checks there are in one ``session_timeout_ms``."""

# The node is unfit after so many checks in a row that find an error, or no answer of the log. Checks are counted,
# and not seconds: if this process was suspended, the log has not been silent.
FAILED_CHECKS = 4
SILENT_CHECKS = 6

_NOTES: Final = {"log": "the task log cannot be reached", "workers": "no worker can start"}


@define(eq=False, slots=False)
class Fitness:
    """``is_log_remote``: whether other nodes may reach the log while this one does not."""

    _config: NodeConfig
    _log: LogPart
    _is_log_remote: bool
    _pools: WorkerPools
    _ledger: Ledger
    _session: SessionKeeper
    _notes: dict[str, str]
    """What this node shows to people about its troubles, by topic."""
    _assignment: Assignment
    """Decides which partitions are this node's. It knows whether the log does that itself, as Kafka does."""
    _quiet_checks: int = 0
    """After an answer of the log, so many checks do not ask it."""

    lacks = ""
    """Why this node cannot work: "log" or "workers"; "" if it can."""
    _unasked_checks = 0
    """How many checks have passed since the log was last asked."""
    _failed_checks = 0
    """How many checks in a row have found an error."""
    _silent_checks = 0
    """How many checks in a row have found the last question to the log unanswered."""
    _log_error = ""
    """The error of the last question that has ended; "" if the log answered it."""
    _asked: asyncio.Future[None] | None = field(default=None, init=False)
    """The last question to the log."""
    _worker_errors: dict[str, str] = field(factory=dict, init=False)
    """For each kind of worker that has failed to start, and not started since: the error."""

    @property
    def is_log_silent(self) -> bool:
        """Whether a question to the log would hang now."""
        return self._silent_checks >= SILENT_CHECKS or (self.lacks == "log" and self._silent_checks > 1)

    def noticed(self, event: PoolEvent) -> None:
        if isinstance(event, WorkerFailed) and event.kind in ("io", "cpu"):
            self._worker_errors[event.kind] = event.error.partition("\n")[0]
        elif isinstance(event, WorkerStarted):
            self._worker_errors.pop(event.kind, None)

    async def run(self) -> None:
        try:
            while True:
                await asyncio.sleep(self._config.session_timeout_ms / CHECKS / 1000)
                await self.check()
        finally:
            if self._asked is not None:
                self._asked.cancel()

    async def check(self) -> None:
        errors = {"log": self._assignment.error_of_log(self._ask_log), "workers": self._error_of_workers()}
        lacks, error = next(((what, error) for what, error in errors.items() if error), ("", ""))
        self._failed_checks = self._failed_checks + 1 if lacks else 0
        if self._failed_checks < FAILED_CHECKS and self._silent_checks < SILENT_CHECKS:
            lacks = ""
        if lacks:
            self._notes["unfit"] = f"{_NOTES[lacks]}: {error}"
        else:
            self._notes.pop("unfit", None)
        if lacks != self.lacks:
            self.lacks = lacks
            _log.warning(
                "this node %s", f"cannot work: {self._notes['unfit']}" if lacks else "can work again"
            )
        await self._step_aside()

    def _ask_log(self) -> str:
        """Begins a new question if one is due, and returns the error that the earlier ones have found."""
        if not self._is_log_remote:
            return ""
        if self._asked is not None and not self._asked.done():
            self._silent_checks += 1
            return self._log_error or ("it does not answer" if self._silent_checks >= SILENT_CHECKS else "")
        self._silent_checks = 0
        self._unasked_checks += 1
        if self._asked is None or self._log_error or self._unasked_checks > self._quiet_checks:
            self._asked = asyncio.ensure_future(self._ask())
            self._unasked_checks = 0
        return self._log_error

    async def _ask(self) -> None:
        try:
            await self._log.query(lambda log: log.committed())
        except (LogUnusable, UnknownAppend) as error:
            self._log_error = " ".join(str(error).split())
        else:
            self._log_error = ""

    def _error_of_workers(self) -> str:
        return next((error for kind, error in self._worker_errors.items() if not self._pools.slots(kind)), "")

    async def _step_aside(self) -> None:
        """Tells the ledger whether this node takes tasks."""
        others = self._ledger.served_queues().keys() - {self._config.node_id}
        is_aside = bool(others) and self._assignment.must_step_aside(self.lacks)
        if is_aside != self._session.is_aside:
            self._session.is_aside = is_aside
            self._assignment.assign()
        if is_aside and self.lacks == "workers":
            self._pools.return_waiting(_NOTES["workers"])  # so that their claims are given back
        await self._session.correct_ledger(self._ledger.session_of(self._config.node_id))
